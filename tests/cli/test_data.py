"""`dida backup`, `restore` and `data`: on the folders of stopped nodes, and of running ones."""

from __future__ import annotations

import shutil
import threading
from pathlib import Path

import pytest
from twisted.internet.task import Clock
from twisted.logger import LogEvent, Logger, formatEvent

from dida.base.addresses import StorageAddress
from dida.errors import UserError
from dida.protocols.replication.keys import stored_key
from dida.protocols.replication.views import Member, View
from dida.protocols.wire.durable import ChangeQueue
from dida.services import pcs, puppetmaster
from dida.storage.disk import archive
from dida.storage.disk.checkpoint import recover
from dida.storage.disk.folder import DataFolder
from dida.storage.disk.log import path_of, segments
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.entries import Noted
from dida.storage.replication.records.store import Entry, Store
from dida.storage.server.node import StorageNode
from tests.cli.support import dida
from tests.scheduler.ledger.support import Aged
from tests.support.lives import ME, lives, records_of, write
from tools.harness.history import fill
from tools.harness.ledgers import StoredLedger


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The data folder of a node that was killed amid its work."""
    path: Path = tmp_path_factory.mktemp("disk") / "s1"
    made = DataFolder(str(path), "storage", "s1", replica=1, cluster="dida")
    entries, _ = next(lives(2))
    write(path, entries)
    made.close()
    return path


def test_a_backup_has_all_that_was_logged(folder: Path, tmp_path: Path) -> None:
    """What begins with it has the same records, in no view of the old group."""
    file, again = tmp_path / "backup", tmp_path / "again"
    before, _ = recover(folder, Config(), ME, 0.0)
    assert dida("backup", folder, file).output == f"saved {len(before.state.store)} records of s1 in {file}\n"
    assert dida("restore", file, again).exit_code == 0
    after, _ = recover(again, Config(), ME, 0.0)
    before.state.install_view(before.state.log.have, (), (), (), 0.0)
    kept = records_of(after)
    assert all(versions in (kept[key], kept[key][1:]) for key, versions in records_of(before).items())  # prepared ones
    assert after.view is not None
    assert after.view.lineage != before.view.lineage if before.view is not None else True
    assert [member.id for member in after.view.members] == ["s1"]
    DataFolder(str(again), "storage", "s1", replica=1, cluster="dida").close()
    (again / "checkpoint.sqlite").unlink()
    assert "is missing" in dida("data", "check", again).output


def test_mistakes(folder: Path, tmp_path: Path) -> None:
    """Each is one line, and changes nothing."""
    file = tmp_path / "file"
    file.write_text("text")
    for words, problem in (
        (("backup", folder, file), f"dida: {file} exists: choose another name\n"),
        (("backup", tmp_path, tmp_path / "new"), f"dida: {tmp_path} is not the data folder of a storage node\n"),
        (("restore", file, tmp_path / "new"), f"dida: {file} is not a backup\n"),
        (("data", "show", tmp_path), f"dida: {tmp_path} is not the data folder of a storage node\n"),
    ):
        result = dida(*words)
        assert (result.exit_code, result.output) == (2, problem)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["file"]


def test_damage_is_found(folder: Path, tmp_path: Path) -> None:
    damaged = tmp_path / "s1"
    damaged.mkdir()
    for path in folder.iterdir():
        (damaged / path.name).write_bytes(path.read_bytes())
    assert dida("data", "check", damaged).output.startswith(f"{damaged}: ok, ")
    log = next(path for start in segments(damaged) if (path := path_of(damaged, start)).stat().st_size > 60)
    data = bytearray(log.read_bytes())
    data[60] ^= 1
    log.write_bytes(data)
    result = dida("data", "check", damaged)
    assert result.exit_code == 1
    assert result.output.startswith(f"dida: {log} from byte ")


def test_a_node_begins_alone_by_force(folder: Path, tmp_path: Path) -> None:
    """The folder is replaced by one with the same records, and kept."""
    mine = tmp_path / "s1"
    mine.mkdir()
    for path in folder.iterdir():
        (mine / path.name).write_bytes(path.read_bytes())
    mine.with_name("s1.backup").write_text("somebody's")
    assert dida("data", "force", mine, input="n\n").exit_code == 130
    result = dida("data", "force", mine, input="y\n")
    assert f"the old folder is {mine}.old-1" in result.output
    assert "view      1: s1\n" in dida("data", "show", mine).output
    assert sorted(path.name for path in tmp_path.iterdir()) == ["s1", "s1.backup", "s1.old-1"]


def test_a_damaged_backup_is_refused(folder: Path, tmp_path: Path) -> None:
    """Before anything is made of it."""
    file = tmp_path / "backup"
    dida("backup", folder, file)
    assert file.stat().st_mode & 0o077 == 0, "others can't read the folder either"
    file.write_bytes(file.read_bytes().replace(b"mix0", b"mix9"))
    result = dida("restore", file, tmp_path / "new")
    assert (result.exit_code, result.output) == (1, f"dida: {file} is damaged\n")
    assert not (tmp_path / "new").exists()


def test_folders_on_other_disks(folder: Path, tmp_path: Path) -> None:
    """A new disk is empty in spite of lost+found, and what is behind a link stays on its disk."""
    real, link = tmp_path / "disk" / "s1", tmp_path / "link"
    (real / "lost+found").mkdir(parents=True)
    link.symlink_to(real)
    dida("backup", folder, tmp_path / "backup")
    assert dida("restore", tmp_path / "backup", link).exit_code == 0
    assert f"{real}.old-1" in dida("data", "force", "--yes", link).output
    assert link.is_symlink() and dida("data", "check", link).exit_code == 0


def test_a_backup_of_a_folder_that_is_known_to_be_old(folder: Path, tmp_path: Path) -> None:
    """It is made, with a warning."""
    old = shutil.copytree(folder, tmp_path / "old")
    write(old, [Noted(View(99, ME.incarnation, (ME,)))])
    result = dida("backup", old, tmp_path / "backup")
    assert result.exit_code == 0
    assert "may be out of date: it has shut down, and s1 continued without it" in result.stderr


def test_a_rescue_names_its_shard_and_all_messages_count_the_ledger(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So its records cannot be started in another group, and a backup of queued runs does not look empty."""
    stored, file = StoredLedger(), tmp_path / "again.backup"
    stored.answer(ChangeQueue("set", "q"))
    stored.answer(ChangeQueue("set", "gone"))
    for input in ("a", "b" * 200_000):
        stored.submit(input)
    stored.advance()
    named = [StorageAddress.parse(f"{n}=s{n}@127.0.0.1:{n}") for n in (1, 2)]
    node = StorageNode(Clock(), Member("2:a", 2, "s2", "127.0.0.1:2"), Config(replication_factor=1), named)
    for key, text in (stored.records | {"Queue/gone": None, "Schedule/s": "{}", "Bundle/v": "{}"}).items():
        node.replica.state.store.put(stored_key(key, ledger=True), Entry(1, 2, text, None, None))
    events: list[LogEvent] = []
    monkeypatch.setattr("dida.storage.server.rescue._log", Logger(observer=events.append))
    node._rescue("why", tmp_path)
    rest = "2 durable runs, 1 queue, 1 schedule, 1 version of deployed code"
    assert f"0 records, {rest}." in formatEvent(events[-1])
    assert f"it also has {rest}\n" in dida("restore", tmp_path / "s2-a.backup", tmp_path / "s2").output
    assert f"it also has {rest}\n" in dida("backup", tmp_path / "s2", file).output
    with pytest.raises(UserError, match="belongs to shard 2 of 2"):
        DataFolder(str(tmp_path / "s2"), "storage", "s2", shard="1 of 2")


@pytest.mark.parametrize("part", [100_000, 50])
def test_packed_runs_are_counted(part, monkeypatch):
    monkeypatch.setattr("dida.scheduler.ledger.store.table.MAX_RECORD_CHARACTERS", part)
    stored, store = Aged(), Store()
    stored.succeed(12, key="k")
    assert len(stored.jobs.all) < 12
    for key, text in stored.records.items():
        store.put(stored_key(key, ledger=True), Entry(1, 2, text, None, None))
    assert archive.ledger_of(store) == ("12 durable runs",)


@pytest.fixture
def project(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory: a project with a backup, and no data yet."""
    monkeypatch.chdir(tmp_path)
    Path("dida.toml").write_text('data = "data"')
    dida("backup", folder, "m.bak")
    return tmp_path


@pytest.mark.parametrize(("cwd", "root"), [(".", "data"), ("below", "../data")])
def test_restore_refuses_the_data_root_of_a_project(
    cwd: str, root: str, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It names the node's directory, and makes nothing."""
    Path("below").mkdir()
    monkeypatch.chdir(cwd)
    for flags, id in (((), "s1"), (("--id", "s2"), "s2")):
        result = dida("restore", project / "m.bak", root, *flags)
        assert (result.exit_code, result.output.endswith(f": restore to {root}/{id}\n")) == (2, True), result.output
    assert not Path(root).exists()


def test_restore_in_a_project_ends_with_dida_up(project: Path) -> None:
    """The hint includes whatever must be moved first."""
    assert dida("restore", "m.bak", "data/s1").output.endswith("\nrun dida up\n")
    assert dida("restore", "m.bak", "data/new").output.endswith("move it to data/s1, and run dida up\n")
    Path("data/new").rename("data/s2")
    shutil.rmtree("data/s1")
    assert "move data/s2 out of data if in its group, and run dida up" in dida("restore", "m.bak", "data/s1").output
    Path("dida.toml").write_text("broken")
    assert "start that node with --data" in dida("restore", "m.bak", "other").output


def test_a_data_root_in_place_of_a_node_directory(project: Path) -> None:
    """The error names the storage nodes' directories in it."""
    dida("restore", "m.bak", "data/s1")
    DataFolder("data/sc1", "scheduler", "sc1").close()
    for words in (("backup", "data", "new.bak"), ("data", "show", "data")):
        assert dida(*words).output == "dida: data is not the data folder of a storage node: did you mean data/s1?\n"


def test_nothing_starts_nodes_in_the_directory_of_a_storage_node(
    folder: Path, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They would start empty, beside the records."""
    shutil.copytree(folder, "data")
    monkeypatch.setattr("dida.cli.local.claim", lambda folder: pytest.fail("it would start"))
    said = "data is the data directory of storage s1, not the parent of the nodes' directories"
    said += ": move its files to data/s1"
    result = dida("up")
    assert (result.exit_code, result.output) == (2, f"dida: {said}\n")
    for service in (pcs, puppetmaster):
        options = service.Options()
        options.parseOptions(["--data", "data"])
        with pytest.raises(SystemExit, match=said):
            service.makeService(options, Clock())
    Path("data/s1").mkdir()
    assert "move the directories in it elsewhere, then its files to data/s1" in dida("up").output


def test_a_history_is_not_restored_where_no_scheduler_looks(project: Path) -> None:
    """The data root is refused, and any other wrong place gets a hint."""
    DataFolder("old", "scheduler", "sc1").close()
    fill(Path("old"), "sc1", 1)
    dida("backup", "old", "m.history")
    result = dida("restore", "m.history", "data")
    assert (result.exit_code, result.output.endswith(": restore to data/sc1\n")) == (2, True), result.output
    assert not Path("data").exists()
    assert dida("restore", "m.history", "data/s1").output.endswith("move it to data/sc1, and run dida up\n")
    assert dida("restore", "m.history", "data/sc1").output == "data/sc1 has 1 archived runs, for scheduler sc1\n"


def test_the_history_of_any_server_founds_a_new_cluster(project: Path) -> None:
    """A cluster has a data directory without saying so, and a directory there is named after its node."""
    Path("dida.toml").write_text('[cluster]\nservers = ["host1", "host2", "host3"]')
    DataFolder("old", "scheduler", "sc2").close()
    fill(Path("old"), "sc2", 1)
    dida("backup", "old", "m.history")
    assert dida("restore", "m.history", "data").exit_code == 2
    assert dida("restore", "m.history", "data/sc1").output == "data/sc1 has 1 archived runs, for scheduler sc1\n"
    DataFolder("data/sc1", "scheduler", "sc1").close()


def test_force_waits_for_a_node_that_is_still_exiting(project: Path) -> None:
    """A node's pid file goes a moment before its lock does."""
    archive.create(Path("data/s1"), "s1", 1, "dida")
    exiting = threading.Timer(0.3, DataFolder("data/s1", "storage", "s1").close)
    exiting.start()
    result = dida("data", "force", "--yes", "data/s1")
    exiting.join()
    assert result.exit_code == 0, result.output
