"""Daemons that are started by hand: the page that explains them, and the order in which they start."""

import os
import re
import signal
from contextlib import contextmanager, nullcontext

from tests.support.manual import Place, alike, blocks
from tests.support.monitored import TIME
from tools.harness.netcat import Netcat
from tools.harness.nodes import ROOT, until
from tools.manual.tables import DOCS

PAGE = DOCS / "daemons" / "how-it-works.md"


def is_monitor(block):
    return "\n> monitor" in block.text


@contextmanager
def monitoring(place, block):
    """Expect the lines of a block from a monitor that starts before the step above it.

    Their order depends on timing, and so do further lines, such as those of a member that must catch up.
    """
    first, command, ok, *lines = block.text.splitlines()
    expected = [TIME.sub("", line) for line in lines if line != "…"]
    with Netcat(place.ports[first.split()[-1]]) as netcat:
        assert netcat.ask(command.removeprefix("> ")) == ok
        yield
        while expected:
            got = TIME.sub("", netcat.line())
            if match := next((line for line in expected if alike(line, got)), None):
                expected.remove(match)


def test_the_page_works_as_printed(tmp_path):
    assert all((ROOT / path).is_file() for path in re.findall(r"`((?:dida|pmscripts)/\S+)`", PAGE.read_text()))
    place = Place(tmp_path)
    try:
        steps = blocks(PAGE, "# How it works")
        for block, following in zip(steps, [*steps[1:], steps[0]], strict=True):
            if is_monitor(block):
                continue
            with monitoring(place, following) if is_monitor(following) else nullcontext():
                place.run(block)
    finally:
        place.end()


def test_a_stale_node_gives_way_under_a_scheduler_which_then_leads_again(tmp_path):
    place = Place(tmp_path)
    members = "--storage 1=s1@localhost:5001 --storage 2=s2@localhost:5002"

    def start(number, options=""):
        node = f"--id s{number} --replica {number} --url localhost:500{number} --data d{number}"
        place.shell(f"twistd dida-storage {node} {members} --start-deadline 2 {options}")

    def crash(number):
        place.shell(f"kill -9 $(cat s{number}.pid); rm s{number}.pid")

    def ask(port, line):
        with Netcat(place.ports[port]) as netcat:
            return netcat.ask(line)

    try:
        start(1)
        start(2, "--wait 60")
        assert ask("5001", "create old 1").startswith("ok")
        crash(1)
        assert ask("5002", "create new 2").startswith("ok")
        crash(2)
        start(1, "--wait 60")
        place.shell("twistd dida-worker --id w1 --url localhost:4001")
        scheduler = "twistd dida-scheduler --id sc1 --url localhost:2000 --worker w1=localhost:4001"
        place.shell(f"{scheduler} {members} --failover --wait 60")
        until("the scheduler has sent heartbeats", lambda: ask("5001", "ledger-read Format/ledger").startswith("ok"))

        start(2, "--wait 60")
        until("they are one group", lambda: '"alive":["s1","s2"]' in ask("5001", "status"))
        assert "problems" not in ask("5001", "status") + ask("5002", "status")
        assert place.shell("dida run --url localhost:2000 --durable new IncrementOperator").split()[-1] == "3"
    finally:
        place.end()


def test_a_signal_that_rotates_the_log_may_reach_the_whole_process_group(tmp_path):
    place = Place(tmp_path)
    try:
        place.shell("twistd dida-storage --id s1 --replica 1 --url localhost:5001 --data d --wait 60")
        with Netcat(place.ports["5001"]) as netcat:
            assert netcat.ask("write a 1").startswith("ok")
            os.killpg(os.getpgid(int((tmp_path / "s1.pid").read_text())), signal.SIGUSR1)
            until("the log is rotated", (tmp_path / "s1.log.1").exists)
            assert netcat.ask("write a 2").startswith("ok")
    finally:
        place.end()
