"""examples/agent on real nodes, watched in Chromium."""

import runpy
import shutil
import socket
import subprocess
import sys
from contextlib import contextmanager
from threading import Semaphore

import pytest
from playwright.sync_api import expect

from tools.harness.chromium import chromium
from tools.harness.nodes import ROOT, environment, free_port, until
from tools.harness.secured import SECURED
from tools.harness.systems import DurableSystem

pytestmark = [
    pytest.mark.skipif(shutil.which("chromium") is None, reason="there is no chromium (Debian: chromium)"),
    pytest.mark.skipif(SECURED, reason="the examples run without TLS"),
]

EXAMPLE = ROOT / "examples/agent"
MOCK = runpy.run_path(EXAMPLE / "mock_server.py")
LOOKING, PROPOSING, REFUNDED, DENIED = (MOCK[name] for name in ("LOOKING", "PROPOSING", "REFUNDED", "DENIED"))


class PausingServer(MOCK["MockServer"]):
    """Pauses the first response that reaches each token in `pauses`."""

    def __init__(self, *pauses):
        super().__init__()
        self.pauses, self.resume = list(pauses), Semaphore(0)

    def before_token(self, token):
        if self.pauses[:1] == [token]:
            del self.pauses[0]
            self.resume.acquire(timeout=120)


@contextmanager
def web_server(system, port):
    def listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    command = [sys.executable, "-m", "uvicorn", "web:app", "--port", str(port), "--log-level", "warning"]
    variables = environment({"DIDA_URL": ",".join(system.urls("scheduler").values())})
    with subprocess.Popen(command, cwd=system.folder, env=variables) as process:
        try:
            until("the web server listens", listening, 60)
            yield
        finally:
            process.kill()


def wait_for_text(page, text):
    """Unlike `to_have_text`, this does not normalize white space."""
    try:
        page.wait_for_function("text => document.querySelector('#answer').textContent === text", arg=text)
    finally:
        assert page.locator("#answer").text_content() == text, page.get_by_role("status").text_content()


@pytest.mark.release
def test_a_chat_survives_its_worker_the_leader_and_a_full_restart(tmp_path):
    """No recorded call is repeated, and the page ends with exactly the model's text."""
    shutil.copytree(EXAMPLE, tmp_path, ignore=shutil.ignore_patterns(".dida", "data"), dirs_exist_ok=True)
    port, problems = free_port(), []
    with (
        PausingServer("but ", "lost ", "money ") as mock,
        DurableSystem(tmp_path, "s1 w1 sc1 sc2", {"MOCK_URL": mock.url}, worker="--app dida.toml") as system,
        chromium() as browser,
    ):
        page = browser.new_page()
        page.set_default_timeout(60_000)
        page.on("pageerror", lambda problem: problems.append(str(problem)))
        status, approve = page.get_by_role("status"), page.get_by_role("button", name="Approve")

        def crash(victim, after):
            wait_for_text(page, after)
            system.crash(victim)
            mock.resume.release()

        with system.connect() as d:
            until("the worker has its operators", d.operators, 60)
        with web_server(system, port):
            page.goto(f"http://127.0.0.1:{port}")
            page.get_by_role("button", name="Send").click()
            crash("w1", after=LOOKING + PROPOSING.partition("but ")[0])
            crash("leader", after=LOOKING + PROPOSING.partition("lost ")[0])
            approve.wait_for()
            wait_for_text(page, LOOKING + PROPOSING)
            before_approval = dict(mock.calls)
            for node in system.nodes.values():
                node.kill()
        expect(status).to_have_text("reconnecting", timeout=60_000)
        system.start(*system.ports)
        with web_server(system, port):
            approve.click()
            crash("w1", after=LOOKING + PROPOSING + REFUNDED.partition("money ")[0])
            for _ in ("as it was streamed", "after a reload"):
                expect(status).to_have_text("done", timeout=60_000)
                wait_for_text(page, LOOKING + PROPOSING + REFUNDED)
                page.reload()

            # Only a response that a crash has interrupted is requested again. The step may outlive the leader.
            assert mock.calls == {**before_approval, "refund 8": 1, "response 3": 2}
            assert before_approval.pop("response 2") in (2, 3)
            assert before_approval == {"response 1": 1, "look_up 7": 1, "look_up 8": 1}

            page.get_by_role("button", name="Send").click()
            page.get_by_role("button", name="Deny").click()
            wait_for_text(page, LOOKING + PROPOSING + DENIED)
            assert (mock.calls["refund 8"], problems) == (1, [])
