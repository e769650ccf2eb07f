"""A storage node that dies, or is paused, at a named step: what its clients and the others see."""

from __future__ import annotations

import itertools
import json
from pathlib import Path

import pytest

from tools.harness.clusters import StorageCluster
from tools.harness.nodes import until

ONE_ROUND = [
    "prepare.send=kill",
    "prepare.send=kill@2",
    "prepare.answered=kill",
    "prepare.answered=kill@2",
    "prepare.send=kill@3",
    "forward.receive=kill",
    "forward.reply=kill",
]
"""Of a first try: the record to two members, their answers, the commit."""
AFTER_LOCKS = [
    "prepare.send=kill",
    "prepare.answered=kill@2",
    "prepare.send=kill@4",
    "prepare.answered=kill@4",
    "prepare.send=kill@5",
]
"""Of what may be a retry: first comes a round of locks alone."""


KEYS = (f"k{number}" for number in itertools.count())


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Three nodes; each case restarts the coordinator with its own failpoint."""
    started = StorageCluster(tmp_path_factory.mktemp("cluster"), 3)
    yield started
    started.end()


@pytest.mark.parametrize(
    ("failpoint", "retry"), [*((step, "false") for step in ONE_ROUND), *((step, "true") for step in AFTER_LOCKS)]
)
def test_the_coordinator_dies_at_a_step_of_the_commit(cluster: StorageCluster, failpoint: str, retry: str) -> None:
    """Whichever step of an updateIf the coordinator dies at, the client of another replica hears the one
    true answer, and a retry hears the same."""
    cluster.nodes[1].kill()
    cluster.wait_members(2, 3)
    cluster.start(1, ready=False, options=("--failpoint", failpoint))
    cluster.wait_members(1, 2, 3)
    other = cluster.nodes[2]
    key = next(key for key in itertools.islice(KEYS, 100) if other.ask(f"home {key}").split()[1] == "1")
    other.ask(f"write {key} old")
    cluster.wait_equal(1, 2, 3)
    reply = other.ask(f'updateif {key} old new {{"id": "{key}:1", "retry": {retry}}}').partition(" {")[0].split()
    assert reply[0] == "ok"
    assert cluster.nodes[1].wait_end() == -9
    for survivor in (other, cluster.nodes[3]):
        assert survivor.ask(f'updateif {key} old new {{"id": "{key}:1"}}').partition(" {")[0].split() == reply
        assert survivor.ask(f'read {key} {{"latest": true}}').startswith(f"ok new {reply[1]} ")
    assert len(json.loads(other.ask(f"versions {key}").partition(" ")[2])["versions"]) == 2


def test_a_failpoint_that_does_not_exist_is_one_clear_line(tmp_path: Path) -> None:
    """An unknown failpoint or action ends the process before it begins, with one line."""
    cluster = StorageCluster(tmp_path, 1)
    try:
        cluster.nodes[1].kill()
        for wrong in ("nowhere.send=kill", "lock.send=kill", "prepare.send=explode"):
            node = cluster.start(1, ready=False, options=("--failpoint", wrong))
            assert node.wait_end() == 1
            until("its words are there", lambda node=node: bool(node.output))  # type: ignore[misc]
            assert len(node.output.splitlines()) == 1
            assert "failpoint" in node.output
    finally:
        cluster.end()
