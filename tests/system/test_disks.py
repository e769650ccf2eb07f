"""Storage nodes with data folders: restarts of all, and disks that are bad, slow, full, foreign or gone."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest
from attrs import evolve

from dida.base.versions import Version
from dida.storage.disk import archive
from dida.storage.disk.log import path_of, read, segments
from dida.storage.disk.writer import FAILED
from tests.cli.support import dida
from tools.harness.clusters import StorageCluster
from tools.harness.nodes import ROOT, until
from tools.scenarios.stop_orders import Plan, results
from tools.scenarios.torture import Torture, stored_at
from tools.sweeps.simulator import checkers
from tools.sweeps.simulator.history import FOREVER, OK, UNKNOWN

pytestmark = pytest.mark.smoke


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[StorageCluster]:
    """Three nodes with disks."""
    found = StorageCluster(tmp_path, 3, "--disk-timeout", "2", disks=True)
    yield found
    found.end()


@pytest.fixture
def faulty_cluster(tmp_path: Path) -> Iterator[StorageCluster]:
    """The same, where a file `data-N.faulty` makes a disk fail. These nodes cannot be forked, so they start slowly."""
    more = {"PYTHONPATH": f"{ROOT / 'tests' / 'support' / 'faulty'}:{ROOT}"}
    found = StorageCluster(tmp_path, 3, "--disk-timeout", "2", disks=True, more=more)
    yield found
    found.end()


def fill(cluster: StorageCluster) -> str:
    """Write some records at all nodes; return what all have then."""
    for number, node in cluster.nodes.items():
        for count in range(5):
            assert node.ask(f"write plain{number}-{count} {count}").startswith("ok")
    assert cluster.nodes[1].ask("write counter 0").startswith("ok")
    for count in range(6):
        node = cluster.nodes[count % 3 + 1]
        assert node.ask(f"updateif counter {count} {count + 1}").startswith("ok")
    return cluster.wait_equal(*cluster.nodes)


def test_all_nodes_are_killed_or_stopped_at_once(cluster: StorageCluster) -> None:
    """They go on with the same records and versions, and at once, though the crash has torn the end of their logs."""
    before = fill(cluster)
    cluster.kill_all()
    for number in cluster.nodes:
        folder = cluster.data(number)
        with path_of(folder, segments(folder)[-1]).open("ab") as log:
            log.write(b"\x01\x02\x03" * 33)
    cluster.start_all()
    assert cluster.wait_equal(1, 2, 3) == before
    assert cluster.nodes[2].ask("updateif counter 6 7").startswith("ok")
    assert cluster.nodes[1].status()["durable"] == "3 of 3"
    before = cluster.wait_equal(1, 2, 3)
    cluster.stop(1, 2, 3)
    cluster.start_all()
    assert cluster.wait_equal(1, 2, 3) == before


def test_folders_that_are_damaged_gone_or_foreign(cluster: StorageCluster) -> None:
    """A damaged one is put aside, and the node gets the state of the others, as one with an empty folder does."""
    before = fill(cluster)
    cluster.nodes[2].kill()
    _damage(cluster.data(2))
    cluster.nodes[3].kill()
    cluster.data(3).rename(cluster.data(3).with_name("away"))
    cluster.start(2)
    cluster.start(3)
    cluster.wait_members(1, 2, 3)
    assert cluster.wait_equal(1, 2, 3) == before
    aside = cluster.data(2).with_name("data-2.bad-1")
    assert f"put aside as {aside}" in cluster.nodes[2].output
    assert aside.is_dir()
    cluster.nodes[2].kill()
    cluster.nodes[3].kill()
    node = cluster.start(2, ready=False, options=("--data", str(cluster.data(3))))
    assert node.wait_end() == 1
    assert "belongs to storage s3, not to storage s2" in node.output


def _damage(folder: Path) -> None:
    """Change a byte at the beginning of the first segment."""
    path = next(path for start in segments(folder) if (path := path_of(folder, start)).stat().st_size > 60)
    data = bytearray(path.read_bytes())
    data[60] ^= 1
    path.write_bytes(data)


def test_a_damaged_folder_when_nobody_else_has_the_state(tmp_path: Path) -> None:
    """It stays where it is, and the node does not start."""
    cluster = StorageCluster(tmp_path, 1, disks=True)
    for count in range(5):
        cluster.nodes[1].ask(f"write key {count}")
    cluster.nodes[1].kill()
    _damage(cluster.data(1))
    node = cluster.start(1, ready=False)
    assert node.wait_end() == 1
    assert "can't be read" in node.output
    assert "Traceback" not in node.output
    assert cluster.data(1).is_dir()


def test_a_folder_that_somebody_removes(cluster: StorageCluster) -> None:
    """What is written to it would be gone with the process: no reply says more."""
    shutil.rmtree(cluster.data(1))
    with pytest.raises(EOFError):
        cluster.nodes[1].ask("write lost value")
    assert cluster.nodes[1].wait_end() == FAILED
    assert any(str(cluster.data(1)) in line and "was removed" in line for line in cluster.nodes[1].output.splitlines())
    assert "Traceback" not in cluster.nodes[1].output


@pytest.mark.release
def test_syncs_that_fail_or_take_long(faulty_cluster: StorageCluster) -> None:
    """Nobody hears of anything that may be lost: the node ends, and its folder is as good as before."""
    cluster = faulty_cluster
    before = fill(cluster)
    for word, line in (("EIO", "Input/output error"), ("60", "a sync has taken 2 s")):
        fault = Path(f"{cluster.data(1)}.faulty")
        fault.write_text(word)
        with pytest.raises(EOFError):
            cluster.nodes[1].ask('write lost value {"deadline": 10}')
        assert cluster.nodes[1].wait_end() == FAILED
        assert line in cluster.nodes[1].output
        assert "Traceback" not in cluster.nodes[1].output
        fault.unlink()
        cluster.start(1)
        cluster.wait_members(1, 2, 3)
        cluster.nodes[1].ask("delete lost")
    fault = Path(f"{cluster.data(2)}.faulty")
    fault.write_text("1.2")
    assert cluster.nodes[2].ask("write key value").startswith("ok")
    assert "the disk of --data is slow" in cluster.nodes[2].output
    fault.unlink()
    assert all(record in cluster.wait_equal(1, 2, 3) for record in before.split("]],")[1:-1])
    assert "without s2" not in cluster.nodes[3].output


@pytest.mark.release
@pytest.mark.skipif(shutil.which("strace") is None or os.getuid() != 0, reason="it takes strace, and root to attach it")
def test_system_calls_that_fail_or_take_long(cluster: StorageCluster) -> None:
    """The same where the kernel's answers are changed, and no line of Python."""
    for fault in ("fdatasync:error=EIO", "write:error=EIO", "fdatasync:delay_enter=4000000"):
        node, folder = cluster.nodes[1], cluster.data(1)
        assert node.ask(f'write kept {fault} {{"concern": "all"}}').startswith("ok")
        (writer,) = Path(f"/proc/{node.pid}/task/{node.pid}/children").read_text().split()
        words = ["strace", "-p", writer, "-P", str(path_of(folder, segments(folder)[-1])), f"--inject={fault}"]
        with subprocess.Popen(words, stderr=subprocess.PIPE) as strace:
            assert strace.stderr is not None and b"attached" in strace.stderr.readline()
            with pytest.raises((EOFError, ConnectionError)):
                node.ask('write lost value {"deadline": 10}')
            assert node.wait_end() == FAILED
        assert "the disk of --data has failed" in node.output and "Traceback" not in node.output
        cluster.start(1)
        cluster.wait_members(1, 2, 3)
        assert fault in cluster.wait_equal(1, 2, 3)


def test_a_full_disk(tmp_path: Path) -> None:
    """Writes are refused, reads go on; when there is room again, so do writes."""
    disk = tmp_path / "data-1"
    disk.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=150m", "tmpfs", disk], capture_output=True).returncode:
        pytest.skip("only root can mount a small disk")
    try:
        cluster = StorageCluster(tmp_path, 1, disks=True)
        node = cluster.nodes[1]
        assert node.ask("write key value").startswith("ok")
        filler = disk / "filler"
        subprocess.run(["dd", "if=/dev/zero", f"of={filler}", "bs=64k"], capture_output=True)
        until("writes are refused", lambda: "storage-full" in node.ask(f"write long {'x' * 60000}"))
        assert node.ask("read key").startswith("ok value")
        filler.unlink()
        until("writes go on", lambda: node.ask("write key again").startswith("ok"))
        cluster.end()
    finally:
        subprocess.run(["umount", "-l", disk], check=True)


def test_promises_are_kept_though_all_are_killed_at_once(tmp_path: Path) -> None:
    """The short form of `make blackouts`."""
    torture = Torture(tmp_path, seconds=5, nodes=3, clients=8, seed=3, blackouts=2)
    try:
        assert torture.run() == []
    finally:
        torture.end()


@pytest.mark.release
def test_hosts_are_stopped_and_started_in_other_orders() -> None:
    """Nothing that was confirmed is lost, and nobody begins without the others that need not: the short form of
    `python -m tools.scenarios.stop_orders`."""
    plans = [
        Plan("available", at_once=False, started=(3, 1, 2), gap=4, deadline=3),
        Plan("majority", at_once=False, started=(2, 1, 3), gap=0, deadline=3),
        Plan("available", at_once=True, started=(3, 2, 1), gap=0),
        Plan("majority", at_once=True, started=(1, 3, 2), gap=4, deadline=3),
    ]
    assert [result for result in results(plans, side_by_side=4) if result.wrong] == []


class Move(Torture):
    """Each node gets a disk at its restart; then all are killed at once."""

    lasting = True

    def disturb(self, end: float) -> None:
        self.cluster.disks = True
        for number, node in self.cluster.nodes.items():
            self.work(100)
            self.outputs.append(node.output)
            self.cluster.stop(number)
            self.cluster.start(number)
            assert self.cluster.nodes[number].status()["durable"] == f"{number} of 3"
        self.work(100)
        self.black_out()


@pytest.mark.release
def test_a_group_moves_to_disks_one_node_at_a_time(tmp_path: Path) -> None:
    """Under load nothing that was confirmed is lost, neither meanwhile nor when all are killed right after that."""
    move = Move(tmp_path, seconds=1, nodes=3, clients=4, seed=1)
    try:
        assert move.run() == []
        assert [node.status()["durable"] for node in move.cluster.nodes.values()] == ["3 of 3"] * 3
    finally:
        move.end()


class Backup(Torture):
    """A running node is saved under load."""

    began = ended = 0.0
    """The time of the backup."""

    def disturb(self, end: float) -> None:
        self.work(300)
        self.began = time.monotonic()
        saved = dida("backup", self.cluster.data(1), self.cluster.data(1).with_name("backup"))
        self.ended = time.monotonic()
        assert saved.exit_code == 0, saved.output
        self.work(300)

    def judge(self, stored: Mapping[str, list[tuple[Version, str]]]) -> list[str]:
        """Return what is wrong with the records of the backup. What was under way may be there, or not."""
        begun = [event for event in self.history if event.changes and event.invoked < self.ended]
        known = [e if e.returned < self.began else evolve(e, returned=FOREVER, outcome=UNKNOWN) for e in begun]
        wrong = checkers.nobody([*self.prepared, *known], stored) + checkers.once(stored)
        wrong += [f"missing: {e}" for e in known if e.outcome == OK and (e.version, e.value) not in stored[e.key]]
        versions = {(key, value): version for key, found in stored.items() for version, value in found}
        there = [e for e in begun if e.outcome == OK and (e.key, e.value) in versions]
        return wrong + [f"another version: {e}" for e in there if e.version != versions[e.key, str(e.value)]]


def test_a_backup_under_load_begins_another_group(tmp_path: Path) -> None:
    """It has all updates that all nodes had confirmed before, in the same versions, and nothing that nobody wrote. The
    group that begins with it goes on with these versions, and refuses a node of the old group."""
    old, new = tmp_path / "old", tmp_path / "new"
    old.mkdir()
    backup = Backup(old, seconds=1, nodes=3, clients=4, seed=1, disks=True, options=["--write-concern", "3"])
    try:
        assert backup.run() == []
    finally:
        backup.end()
    assert dida("restore", old / "backup", new / "data-1").exit_code == 0
    cluster = StorageCluster(new, 3, "--max-versions", "1000000", disks=True)
    try:
        stored = stored_at(cluster.nodes[2])
        assert sum(map(len, stored.values())) > 50
        assert backup.judge(stored) == []
        for key, versions in stored.items():
            assert Version.parse(cluster.nodes[3].ask(f"write {key} another").split()[1]) > versions[0][0]
        before = cluster.wait_equal(1, 2, 3)
        cluster.stop(3)
        foreign = cluster.start(3, ready=False, options=("--data", str(backup.cluster.data(3))))
        for node in (foreign, cluster.nodes[1]):
            until("it refuses the other one", lambda node=node: "another group" in node.output)  # type: ignore[misc]
        cluster.wait_members(1, 2)
        assert not foreign.status()["ready"]
        assert cluster.wait_equal(1, 2) == before
    finally:
        cluster.end()


def test_folders_of_shards(tmp_path: Path) -> None:
    """With other groups their records would not be found. And a node of another group has no copy of a damaged one."""
    cluster = StorageCluster(tmp_path, 2, "--replication-factor", "1", disks=True)
    try:
        until("both logs have something", lambda: all(read(cluster.data(number)).content for number in (1, 2)))
        cluster.kill_all()
        node = cluster.start(1, ready=False, options=("--replication-factor", "2"))
        assert node.wait_end() == 1
        assert "belongs to shard 1 of 2, not to shard 1 of 1" in node.output
        _damage(cluster.data(2))
        assert cluster.start(2, ready=False).wait_end() == 1
        newest = path_of(cluster.data(1), segments(cluster.data(1))[-1])
        newest.unlink()
        newest.symlink_to("/proc/self/mem")  # reading it fails with EIO
        node = cluster.start(1, ready=False)
        assert node.wait_end() == 1
        assert "Input/output error" in node.output and "Traceback" not in node.output
    finally:
        cluster.end()


def test_all_nodes_are_killed_amid_a_checkpoint(cluster: StorageCluster) -> None:
    """Their segments fill at the same time, so that hits all of them."""
    file, count = cluster.data(1) / "checkpoint.sqlite", 0
    while not (file.exists() and file.stat().st_size):
        assert cluster.nodes[1].ask(f"write key{count} {'x' * (60_000 if count < 290 else 1)}").startswith("ok")
        count += 1
    cluster.kill_all()
    cluster.start_all()
    assert [node.status()["records"] for node in cluster.nodes.values()] == [count] * 3


@pytest.mark.release
def test_rot_under_a_running_node(cluster: StorageCluster) -> None:
    """The next checkpoint finds it. The node ends, for no start could read what it confirms, and is healed by one."""
    fill(cluster)
    _damage(cluster.data(1))
    for count in range(290):
        assert cluster.nodes[2].ask(f"write long {count}{'x' * 60_000}").startswith("ok")
    until("it ends", lambda: cluster.nodes[2].ask("write more 1") and cluster.nodes[1].process.poll() == FAILED)
    assert "can't be read" in cluster.nodes[1].output
    assert cluster.start(1).ask("read counter").startswith("ok 6 ")


@pytest.mark.release
def test_rot_under_the_last_living_node(cluster: StorageCluster) -> None:
    """Its memory has the only good copy: it refuses writes, saves a backup, and ends once another node has joined."""
    fill(cluster)
    for number in (2, 3):
        cluster.nodes[number].kill()
    cluster.wait_members(1)
    last = cluster.nodes[1]
    _damage(cluster.data(1))
    for count in range(290):
        last.ask(f"write long {count}{'x' * 60_000}")
    until("it refuses writes", lambda: "corrupt" in last.ask("write more 1"))
    assert "corrupt" in last.ask("delete long")
    value, version = last.ask("read long").split()[1:3]
    (backup,) = cluster.data(1).glob("*.backup")
    assert f"dida restore {backup}" in last.output
    assert archive.restore(backup, cluster.data(9)).records == last.status()["records"]
    cluster.start(2)
    assert last.wait_end() == FAILED
    assert cluster.start(1).ask("read long").startswith(f"ok {value} {version} ")


def test_deleting_frees_memory_without_regular_syncs(start_node, port):
    """Memory is only freed once a delete is synced, so a node that is short of it syncs despite --sync never."""
    options = ("--data", "data", "--sync", "never", "--max-memory", "64M")
    node = start_node("dida-storage", "--id", "s1", "--replica", "1", *options, port=port)
    count = 0
    while node.ask(f"write k{count} {'x' * 200_000}").startswith("ok"):
        count += 1
    assert count and all(node.ask(f"delete k{number}").startswith("ok") for number in range(count))
    until("there is room", lambda: node.ask("write new value").startswith("ok"))
