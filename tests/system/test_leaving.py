"""SIGTERM at storage nodes as real processes: what only one of them had is with the others when it ends."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from dida.storage.disk import archive
from tools.harness.clusters import StorageCluster


def test_told_to_end(tmp_path: Path) -> None:
    """A write that is only at the node which is told to end is read at the other, a second later. A second SIGTERM ends
    a node at once, though it still waits for another to take over."""
    cluster = StorageCluster(tmp_path, 3, "--gossip-delay", "60000", "--membership", "majority", "--drain", "3600")
    try:
        first, second, third = cluster.nodes.values()
        assert first.ask("write key value").startswith("ok 1.1 ")
        first.ask_to_end()
        assert first.wait_end() == -signal.SIGTERM
        assert second.ask("read key").startswith("ok value 1.1 ")
        assert "s2, s3 took over its state" in first.output
        second.ask_to_end()
        assert third.ask("read key").startswith("ok value 1.1 ")
        assert second.status()["leaving"] is True
        assert second.ask("write key no").startswith("error unavailable ")
        second.ask_to_end()
        assert second.wait_end() == -signal.SIGTERM
        assert "took over its state" not in second.output
    finally:
        cluster.end()


@pytest.mark.parametrize("options", [("--drain", "0.3"), ("--ping-interval", "100", "--ping-timeout", "800")])
def test_the_only_copy_is_saved(options, tmp_path, start_node, port):
    """The successor stalls until --drain expires, or until it counts as dead: the records go into a backup."""
    cluster = StorageCluster(tmp_path, 2, "--gossip-delay", "60000", *options)
    try:
        first, second = cluster.nodes.values()
        assert first.ask('write key value {"id": "a:1", "retry": false}').startswith("ok 1.1 ")
        second.pause()
        first.ask_to_end()
        assert first.wait_end() == os.EX_TEMPFAIL
        second.kill()
    finally:
        cluster.end()
    (backup,) = tmp_path.glob("*/*.backup")
    assert f"dida restore {backup}" in first.output
    archive.restore(backup, tmp_path / "restored")
    node = start_node("dida-storage", "--id", "s1", "--replica", "1", "--data", "restored", port=port)
    assert node.ask("read key").startswith("ok value 1.1 ")
    assert node.ask('write key value {"id": "a:1"}').startswith("ok 1.1 ")


@pytest.mark.parametrize("turns", [[(1, 2)], [(1,), (2,)]])
def test_an_ordinary_shutdown_saves_nothing(turns, tmp_path):
    """Nodes that have stopped or crashed are not expected to take over."""
    cluster = StorageCluster(tmp_path, 3)
    try:
        assert cluster.nodes[1].ask("write key value").startswith("ok")
        cluster.nodes[3].kill()
        for numbers in turns:
            cluster.stop(*numbers)
    finally:
        cluster.end()
    assert not list(tmp_path.glob("*/*.backup"))
