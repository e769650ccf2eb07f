"""The puppetmaster kills a node that has missed its deadline only if it is stuck."""

import pytest_twisted

from dida.console.puppetmaster import cluster
from tests.console.puppetmaster.support import Scene

WORKERS = "worker w1 localhost:4001 0\nworker w2 localhost:4002 0\n"


async def play(folder, monkeypatch, slow_nodes):
    """Start two workers that miss their deadline, and return the ids of those that were killed."""
    monkeypatch.setattr(cluster, "PROGRESS_TIMEOUT_SECONDS", 0.1)
    scene = Scene(folder, deadline=1.0)
    scene.table.ready_at_once = False
    scene.pcs_commands.slow_nodes = lambda: slow_nodes(scene.table) if len(scene.table.rows) == 2 else {}
    await scene.play(WORKERS)
    failed = [node.id for node in scene.player.cluster.nodes if node.state == "failed"]
    await scene.close()
    return failed


@pytest_twisted.ensureDeferred
async def test_a_node_may_sleep_while_it_waits_for_a_slower_one(tmp_path, monkeypatch):
    looks = []

    def slow_nodes(table):
        looks.append(None)
        if len(looks) == 12:
            table.change("w1", state="ready")
            table.change("w2", state="ready")
        return {"w1": [1.0, False], "w2": [1.0, True]} if len(looks) <= 12 else {}

    assert await play(tmp_path, monkeypatch, slow_nodes) == []


@pytest_twisted.ensureDeferred
async def test_a_node_that_has_just_become_ready_is_not_killed(tmp_path, monkeypatch):
    def slow_nodes(table):
        table.change("w2", state="ready")  # this answers the open watch, so only the next one reports w1
        table.change("w1", state="ready")
        return {}

    assert await play(tmp_path, monkeypatch, slow_nodes) == []


@pytest_twisted.ensureDeferred
async def test_nodes_that_all_sleep_are_killed(tmp_path, monkeypatch):
    assert await play(tmp_path, monkeypatch, lambda table: {"w1": [1.0, False], "w2": [1.0, False]}) == ["w1", "w2"]
