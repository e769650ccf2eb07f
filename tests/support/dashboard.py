"""A system that `dida up` has started with its default settings, and a browser on its dashboard."""

import json
import re
import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
from playwright.sync_api import expect

from dida.client.sync import connect
from tools.harness.chromium import chromium
from tools.harness.nodes import environment, free_port, until
from tools.harness.secured import SECURED

MARKS = [
    pytest.mark.system,
    pytest.mark.skipif(shutil.which("chromium") is None, reason="there is no chromium (Debian: chromium)"),
    pytest.mark.skipif(SECURED, reason="the browser has no certificate"),
]
PATIENCE = 20_000
"""Milliseconds after which a page counts as stuck."""


@contextmanager
def running(folder, *options, modules=("dashboard_operators.py",)):
    (folder / "operators").mkdir()
    for name in modules:
        shutil.copy(Path(__file__).with_name(name), folder / "operators")

    def dida(*words, may_fail=False):
        command = [sys.executable, "-m", "dida.cli.main", *words]
        done = subprocess.run(command, cwd=folder, env=environment(), capture_output=True, text=True)
        assert may_fail or done.returncode == 0, done.stdout + done.stderr

    dida("up", "--detach", "--storage-nodes", "1", "--worker-nodes", "1", "--ports", str(free_port()), *options)
    try:
        state = json.loads((folder / ".dida/system.json").read_text())
        with connect(*state["urls"]) as d, chromium() as browser:
            yield SimpleNamespace(d=d, dida=dida, browser=browser, url=state["http"], folder=folder)
    finally:
        dida("down", may_fail=True)  # a test may have stopped it


@contextmanager
def opened(system):
    """A page that raises no error."""
    page, problems = system.browser.new_page(base_url=system.url), []
    page.set_default_timeout(PATIENCE)
    page.on("pageerror", lambda problem: problems.append(str(problem)))
    expect.set_options(timeout=PATIENCE)
    try:
        yield page
    finally:
        expect.set_options(timeout=None)
        page.close()
    assert problems == []


def button(page, name):
    return page.get_by_role("button", name=name, exact=True)


def start(page, d):
    """Submit the form, and return its run."""
    button(page, "Start run").click()
    page.wait_for_url(re.compile("/runs/"))
    return d.find(page.url.rpartition("/")[2])


def waiting(run):
    """Return a workflow's run once it waits for a signal."""
    until("it waits", lambda: "signals" in run.status())
    return run


def node(system, id):
    return next(each for each in system.d.status() if each["id"] == id)


@pytest.fixture
def page(system):
    with opened(system) as found:
        yield found


@pytest.fixture
def d(system):
    """A client of a system without runs."""
    yield system.d
    for each in system.d.runs(state="going on").runs:
        system.d.find(each.run).cancel()
    until("all have ended", lambda: not system.d.runs(state="going on").runs)
    system.d.delete_runs(all=True)
