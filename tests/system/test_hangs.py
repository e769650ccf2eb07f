"""Tasks that wait or hang in a running system, as the command line and the dashboard show them."""

import json
import shutil
import subprocess
import sys
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from dida.client.sync import connect
from tools.harness.chromium import chromium
from tools.harness.nodes import environment, free_port, until
from tools.harness.secured import SECURED

pytestmark = pytest.mark.skipif(SECURED, reason="the system has no certificates")

TASKS = """
import asyncio, pathlib, time
import dida

@dida.task
def price(item: int) -> int:
    return item

@dida.task
def order(item: int) -> int:
    return price.enqueue(item).value()

@dida.task
def in_thread(marker: str) -> None:
    pathlib.Path(marker).touch(), time.sleep(600)

@dida.task
async def on_loop(marker: str) -> None:
    pathlib.Path(marker).touch(), await asyncio.sleep(600)

@dida.task(isolation="pool")
def in_pool(marker: str) -> None:
    pathlib.Path(marker).touch(), time.sleep(600)
"""
SETTINGS = 'storage-nodes = 1\nworker-nodes = 1\n[app]\nmodules = ["jobs"]\n'


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    folder = tmp_path_factory.mktemp("hangs")
    (folder / "jobs.py").write_text(TASKS)
    (folder / "dida.toml").write_text(SETTINGS)

    def dida(*words):
        command = [sys.executable, "-m", "dida.cli.main", *words]
        done = subprocess.run(command, cwd=folder, env=environment({}), capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    dida("up", "--detach", "--ports", str(free_port()), "--http", str(free_port()))
    try:
        state = json.loads((folder / ".dida/system.json").read_text())
        with connect(*state["urls"]) as client:
            yield SimpleNamespace(client=client.options(durable=True), dida=dida, http=state["http"])
    finally:
        dida("down", "--wait", "0")


def hang(system, task, folder):
    run = system.client.submit(task, str(folder / "began"))
    until("it has begun", (folder / "began").exists)
    return run


def test_more_parents_than_threads_get_the_results_of_their_children(system):
    system.client.pause_queue("default")
    runs = [system.client.submit("order", item) for item in range(40)]
    system.client.resume_queue("default")
    assert [run.result(60).output for run in runs] == [str(item) for item in range(40)]


@pytest.mark.parametrize("task", ["in_thread", "on_loop", "in_pool"])
def test_show_prints_the_line_at_which_a_task_hangs(system, task, tmp_path):
    run = hang(system, task, tmp_path)
    shown = system.dida("show", run.id, "--stack")
    run.cancel()
    assert f", in {task}\n" in shown
    assert "sleep(600)" in shown


@pytest.mark.release
@pytest.mark.skipif(shutil.which("chromium") is None, reason="there is no chromium (Debian: chromium)")
def test_the_page_of_a_run_has_a_button_for_its_stack(system, tmp_path):
    run = hang(system, "in_thread", tmp_path)
    with chromium() as browser:
        page = browser.new_page()
        page.goto(f"{system.http}/runs/{run.id}")
        page.get_by_role("button", name="Show stack").click()
        expect(page.locator("section[data-key=Stack]")).to_contain_text("sleep(600)", timeout=30_000)
    run.cancel()
