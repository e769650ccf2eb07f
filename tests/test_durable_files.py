"""Blobs, backups, keys and other files survive a power cut once the call that writes them has returned."""

import errno
import os
import sqlite3
from contextlib import closing
from datetime import UTC, datetime
from unittest.mock import Mock

import pytest

from dida.blobs.files import Directory, prepare_directory
from dida.machine.cluster import registrar
from dida.machine.cluster.folder import KEY
from dida.machine.pcs.kept_table import KeptTable
from dida.machine.project.files import StateFolder
from dida.protocols.security import authority
from dida.protocols.security.files import replace_file
from dida.scheduler.archive.history import FILE
from dida.storage.disk.folder import DataFolder
from dida.storage.server.disk_log import DiskLog
from dida.supervisor.backup import history_backup
from dida.supervisor.backup.repository import Manifest, Repository
from dida.supervisor.layout import issue_certificates
from dida.supervisor.recovery import steps
from tests.support.power_cuts import Disk

CONTENT = b"more than one sector " * 10


@pytest.fixture
def disk(tmp_path):
    return Disk(tmp_path)


def acknowledge(root, acknowledged, *paths):
    acknowledged.extend((path, (root / path).read_bytes()) for path in paths)


def check_acknowledged(root, acknowledged):
    for path, content in acknowledged:
        assert (root / path).read_bytes() == content


def test_the_file_system_forgets_exactly_what_was_not_synced(disk):
    def write(root, acknowledged):
        (root / "synced content").write_bytes(CONTENT)
        (root / "synced name").write_bytes(CONTENT)
        for path in (root / "synced content", root):
            os.fsync(descriptor := os.open(path, os.O_RDONLY))
            os.close(descriptor)
        (root / "synced content").rename(root / "renamed")
        (root / "created").touch()
        acknowledged.append("done")

    names, contents = set(), set()

    def note(root, acknowledged):
        if acknowledged:
            names.add(frozenset(os.listdir(root)) - {"synced name"})
            contents.add((root / "synced name").read_bytes())
            assert CONTENT in [path.read_bytes() for path in root.iterdir() if path.name != "synced name"]

    disk.interrupt(write, note)
    assert names == {frozenset({name, *more}) for name in ("synced content", "renamed") for more in ([], ["created"])}
    assert contents > {b"", CONTENT}


def test_a_replaced_file_has_its_old_or_its_new_content(disk):
    def replace(root, acknowledged):
        replace_file(root / "file", CONTENT)
        acknowledge(root, acknowledged, "file")

    def check(root, acknowledged):
        assert (root / "file").read_bytes() in (b"old", CONTENT)
        check_acknowledged(root, acknowledged)

    disk.interrupt(replace, check, disk.prepare(lambda root, _: (root / "file").write_bytes(b"old")))


def test_a_new_blob_store_keeps_its_id_and_its_blobs(disk):
    def store(root, acknowledged):
        path = str(root / "data" / "blobs")
        id = prepare_directory(path)
        acknowledge(root, acknowledged, "data/blobs/dida-blobs")
        Directory(path, id).write("blob", CONTENT)
        acknowledge(root, acknowledged, "data/blobs/blob")

    def check(root, acknowledged):
        check_acknowledged(root, acknowledged)
        assert len(prepare_directory(str(root / "data" / "blobs"))) == 16
        assert all(path.read_bytes() == CONTENT for path in root.glob("data/blobs/blob"))

    disk.interrupt(store, check)


def test_the_first_backup_in_a_new_directory_is_kept(disk):
    def back_up(root, acknowledged):
        repository = Repository(str(root / "backups" / "shop"))
        repository.prepare()
        repository.contents.write("blob", CONTENT)
        repository.commit(Manifest(name="000001-abcdef", time=0.0))
        acknowledge(root, acknowledged, "backups/shop/contents/blob", "backups/shop/000001-abcdef.json")

    disk.interrupt(back_up, check_acknowledged)


def test_a_restored_history_is_whole_or_missing(disk):
    def prepare(root, _):
        with closing(sqlite3.connect(root / "backup")) as backup:
            backup.execute("CREATE TABLE runs (ending)")

    def restore(root, acknowledged):
        acknowledged.append(history_backup.restore(root / "backup", root / "sc1", "sc1"))

    def check(root, acknowledged):
        if acknowledged or (root / "sc1" / FILE).exists():
            assert (root / "sc1" / FILE).read_bytes() == (root / "backup").read_bytes()

    disk.interrupt(restore, check, disk.prepare(prepare))


def test_a_new_authority_is_kept(disk):
    def create(root, acknowledged):
        (root / ".dida").mkdir()
        authority.create(root / ".dida" / "tls", "dida", datetime(2030, 1, 1, tzinfo=UTC))
        acknowledge(root, acknowledged, ".dida/tls/ca.key", ".dida/tls/ca.pem")

    disk.interrupt(create, check_acknowledged)


def test_the_key_of_a_machine_is_kept(disk):
    def make_key(root, acknowledged):
        registrar.make_key(root / ".dida" / "cluster")
        acknowledge(root, acknowledged, f".dida/cluster/{KEY}")

    disk.interrupt(make_key, check_acknowledged)


def test_the_table_of_nodes_is_never_torn(disk):
    def check(root, acknowledged):
        assert all(path.read_bytes() == b"[]" for path in root.glob("table"))

    disk.interrupt(lambda root, _: KeptTable(str(root / "table")).write([]), check)


def test_the_copy_of_discarded_versions_is_kept(disk):
    def keep(root, acknowledged):
        with closing(DataFolder(str(root / "s1"), "storage", "s1")) as folder:
            DiskLog(Mock(), folder).keep([{"key": "key", "version": "1.1", "value": "value"}])
        acknowledge(root, acknowledged, "s1/orphans-1")

    disk.interrupt(keep, check_acknowledged)


@pytest.mark.parametrize("is_another_disk", [False, True], ids=["same disk", "another disk"])
def test_a_recovery_counts_as_unfinished_until_its_directories_are_synced(disk, is_another_disk):
    """A directory is copied instead of renamed if its place is a link to another disk."""

    def recover(root, acknowledged):
        def rename(source, target, real=os.rename):
            if is_another_disk and os.path.basename(target) == "s1":
                raise OSError(errno.EXDEV, "invalid cross-device link")
            real(source, target)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(os, "rename", rename)
            with steps._replacing(root / ".dida", root / "data", [], Mock()) as (_, new_data):
                (new_data / "s1").mkdir()
                replace_file(new_data / "s1" / "records", CONTENT)
        acknowledged.append("recovered")

    def check(root, acknowledged):
        if StateFolder(root / ".dida").recovering.exists():
            assert not acknowledged
        else:
            assert (root / "data" / "s1" / "records").read_bytes() in ([CONTENT] if acknowledged else [b"old", CONTENT])

    def prepare(root, _):
        (root / ".dida").mkdir()
        (root / "data" / "s1").mkdir(parents=True)
        (root / "data" / "s1" / "records").write_bytes(b"old")

    disk.interrupt(recover, check, disk.prepare(prepare))


def test_a_system_starts_after_a_power_cut_during_the_creation_of_its_authority(disk):
    def start(root, acknowledged):
        issue_certificates(root / "tls", [("admin", "me")])

    disk.interrupt(start, start)
