"""Installs the previous release, and upgrades a system under load."""

import subprocess
import sys
from collections import namedtuple
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile

import pytest

from tests.support.releases import PREVIOUS_COMMIT
from tools.harness.machines import MARK
from tools.harness.nodes import ROOT, until
from tools.scenarios.bank import check_out

Release = namedtuple("Release", "commit version format")
PREVIOUS = Release(PREVIOUS_COMMIT, "0.14.0", 8)
PROJECT = ROOT / "tests/support/upgrade"


@pytest.fixture
def journal(tmp_path, monkeypatch):
    path = tmp_path / "journal"
    path.touch()
    monkeypatch.setenv("ORDERS_JOURNAL", str(path))
    return path


def install_release(commit, folder):
    """Return the compiled source tree of a release."""
    tree = check_out(commit, folder)
    subprocess.run([sys.executable, "-m", "compileall", "-q", tree / "dida"], check=True)
    return tree


def upgrade(server):
    server("down")
    server.await_silence(30)
    server.prefix = ["env"]
    server("up --detach")
    server.becomes("healthy", seconds=120)


def scheduler_versions(machine):
    return [(node["release"], node["format"]) for node in machine.nodes().values() if node["role"] == "scheduler"]


def await_orders(journal, customer):
    """Wait until several more chains have succeeded, and several more errbacks have run."""
    before = journal.read_text()

    def has_progressed():
        assert customer.poll() is None, "a request has failed"
        added = journal.read_text().removeprefix(before)
        return min(added.count("ship"), added.count("release")) >= 3

    until("more orders have ended", has_progressed, 90)


@contextmanager
def watching(machine, old_tree, key, read, urls=()):
    """Watch a counter meanwhile, with the client in `old_tree` and with this one. Both must end on `read()`."""

    def start(tree):
        output = stack.enter_context(NamedTemporaryFile())  # noqa: SIM115 - the stack closes it
        command = ["env", f"PYTHONPATH={tree}", sys.executable, PROJECT / "watcher.py", key, *urls]
        unmarked = {MARK: ""}  # so that a stop of the machine does not wait for it
        watcher = stack.enter_context(machine.popen(command, unmarked, stdout=output))
        stack.callback(watcher.kill)

        def values():
            assert watcher.poll() is None, "a watch has failed"
            return [int(line) for line in Path(output.name).read_text().splitlines()]

        return values

    with ExitStack() as stack:
        old, new = start(old_tree), start(ROOT)
        until("both watches have seen a change", lambda: old() and new())
        yield
        last = read()
        until("both watches have the last value", lambda: old()[-1] == new()[-1] == last)
        assert new() == sorted(new())


def watching_transfers(machine, old_tree):
    def read():
        with machine.connect() as client:
            return client.state.get("transfers", int)

    return watching(machine, old_tree, "transfers", read)


def actions_for(orders):
    return [
        f"{action} {number}"
        for number in range(orders)
        for action in ("reserve", "charge", "ship" if number % 3 else "release")
    ]
