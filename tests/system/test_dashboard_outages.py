"""An open dashboard stays true while nodes drain, freeze, die and restart, in Chromium."""

import os
import re
import signal
import subprocess
from contextlib import contextmanager

import pytest
from playwright.sync_api import expect

from tests.support.dashboard import MARKS, button, node, opened, running
from tools.harness.nodes import until

pytestmark = [*MARKS, pytest.mark.release]


@pytest.fixture
def system(tmp_path, request):
    with running(tmp_path, *getattr(request, "param", ())) as found:
        yield found


@pytest.fixture
def page(system):
    with opened(system) as found:
        yield found


@contextmanager
def frozen(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def gateway_pid(system):
    found = subprocess.run(["pgrep", "-f", f"dida-http .*:{system.url.rpartition(':')[2]}"], capture_output=True)
    return int(found.stdout.split()[0])


def test_a_draining_worker_is_shown_with_its_time(system, page):
    run = system.d.submit("export", "x")
    until("it runs", lambda: "progress" in run.status())
    page.goto("/nodes")
    button(page, "Look at w1").click()
    button(page, "Drain").click()
    button(page, "Drain node").click()
    expect(page.get_by_role("row", name="w1 worker")).to_contain_text(re.compile(r"draining\d+ s left"))
    expect(page.get_by_role("row", name="draining true")).to_be_visible()
    expect(button(page, "Drain")).to_be_disabled()
    run.cancel()


def test_a_frozen_worker_has_one_word_and_no_actions(system, page):
    page.goto("/nodes")
    button(page, "Look at w1").click()
    with frozen(node(system, "w1")["pid"]):
        expect(page.locator("#verdict")).to_contain_text("w1 is dead", timeout=60_000)
        expect(page.get_by_role("row", name="w1 worker").locator(".state")).to_contain_text("dead")
        expect(button(page, "Drain")).to_be_disabled()
        expect(button(page, "Crash")).to_be_disabled()


def test_a_log_forgets_that_its_worker_was_silent(system, page):
    (run := system.d.options(durable=True).submit("fetch")).result()
    with frozen(node(system, "w1")["pid"]):
        page.goto(f"/runs/{run.id}")
        page.get_by_text("worker w1 does not answer").wait_for()
    expect(page.locator("[data-key=Log]")).to_contain_text("fetching")
    expect(page.get_by_text("worker w1 does not answer")).to_have_count(0)


def test_an_unconfirmed_action_gets_a_sentence(system, page):
    system.d.set_queue("mail")
    page.goto("/queues")
    button(page, "Pause mail").wait_for()
    with frozen(node(system, "sc1")["pid"]):
        button(page, "Pause mail").click()
        expect(page.locator("#notice")).to_contain_text("may still", timeout=60_000)
        expect(page.locator("#notice")).not_to_contain_text("Idempotency-Key")


@pytest.mark.parametrize("is_frozen", [False, True], ids=["down", "frozen"])
def test_nodes_are_stale_without_the_gateway(system, page, is_frozen):
    def check():
        # The list of processes may add a warning of its own.
        expect(page.get_by_role("alert").first).to_contain_text("Not up to date", timeout=40_000)
        expect(page.locator(".state.ready")).to_have_count(0)

    page.goto("/nodes")
    expect(page.get_by_role("row", name="w1 worker")).to_contain_text("ready")
    if is_frozen:
        with frozen(gateway_pid(system)):
            check()
    else:
        system.dida("down")
        check()


@pytest.mark.parametrize("system", [("--scheduler-nodes", "2")], indirect=True)
@pytest.mark.parametrize("role", ["scheduler", "gateway"])
def test_an_open_page_outlasts_a_failover(system, page, role):
    run = system.d.submit("approval")
    page.goto("/runs")
    expect(page.get_by_role("row", name=run.id)).to_contain_text("waiting")
    leader = next(each for each in system.d.status() if each.get("leading"))
    os.kill(leader["pid"] if role == "scheduler" else gateway_pid(system), signal.SIGKILL)
    run.signal("approved", True)
    later = system.d.options(durable=True).submit("greet")
    for each in (run, later):
        expect(page.get_by_role("row", name=each.id)).to_contain_text("done", timeout=60_000)
    expect(page.locator("#verdict")).to_contain_text("healthy", timeout=60_000)
    expect(page.get_by_role("alert")).to_have_count(0)
