"""Making, listing, pruning and verifying backups, against a system that answers in memory."""

import os
from hashlib import sha256
from pathlib import Path

import pytest
from msgspec import structs

from dida.blobs.store import BACKUP_HOLD_PREFIX
from dida.blobs.sweep import sweep
from dida.errors import Damaged, Forbidden, Unavailable, UserError
from dida.machine.cluster.generations import Generations
from dida.machine.pcs.backups import BackupPort
from dida.machine.project.locate import SystemState
from dida.process.clock import time_of_day, utc
from dida.protocols.security import authority
from dida.protocols.wire.backups import Generation, Secrets
from dida.storage.disk import archive
from dida.supervisor import backups as schedule
from dida.supervisor.backup import source
from dida.supervisor.backup.encryption import decrypt, encrypt
from dida.supervisor.backup.progress import Progress
from dida.supervisor.backup.pruning import prune
from dida.supervisor.backup.repository import Repository
from dida.supervisor.settings import settings
from tests.supervisor.backup.support import System, dida
from tests.support.buckets import FakeS3
from tests.support.reporter import RecordingReporter


@pytest.fixture
def system(tmp_path, monkeypatch):
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    monkeypatch.setattr(source, "FAILOVER_TIMEOUT", 0)
    return System(tmp_path)


@pytest.fixture
def directory(tmp_path):
    return Repository(str(tmp_path / "backups"))


@pytest.fixture(params=["directory", "bucket"])
def repository(request, directory, monkeypatch):
    if request.param == "directory":
        yield directory
        return
    with FakeS3() as s3:
        s3.listen()
        for name, value in s3.variables.items():
            monkeypatch.setenv(name, value)
        yield Repository("s3://backups/shop")


def test_the_snapshot_waits_for_what_any_member_has_applied(system, directory):
    system.back_up(directory)
    assert system.awaited == {"stream1": 7, "stream2": 7}


@pytest.mark.parametrize("views", [{2: "v1"}, {1: "v2", 2: "v1"}, {}])
def test_a_node_that_may_be_stale_makes_no_backup(system, directory, views):
    system.views = views
    with pytest.raises(Unavailable, match="no backup was made"):
        system.back_up(directory)
    assert os.listdir(directory.where) == ["contents"]


def test_the_sweep_spares_blobs_only_during_a_backup(system, repository):
    content = os.urandom(2**20 + 1)
    digest = system.put(content)
    system.during_snapshot = lambda: sweep(system.store.files, (), time_of_day() + 60, 1)
    repository.verify(system.back_up(repository), Progress())
    assert dict(repository.contents.sizes()) == {digest: len(content)}
    assert system.during_snapshot() == 1


def test_the_hold_of_a_killed_backup_runs_out(system):
    system.put(b"a")
    system.store.files.touch(BACKUP_HOLD_PREFIX + "1")
    assert [sweep(system.store.files, (), time_of_day() + 600, 1) for _ in range(2)] == [0, 1]


def test_a_damaged_blob_fails_the_backup_and_harms_no_earlier_one(system, repository):
    system.put(b"old")
    first = system.back_up(repository)
    system.store.files.write(system.put(b"new"), b"rot")
    with pytest.raises(Damaged, match="damaged in the blob store"):
        system.back_up(repository)
    assert repository.names() == [first.name]
    repository.verify(first, Progress())


def test_the_next_backup_repairs_a_truncated_copy(system, directory):
    digest = system.put(b"whole")
    first = system.back_up(directory)
    directory.contents.write(digest, b"who")
    system.back_up(directory)
    directory.verify(first, Progress())


def test_pruning_keeps_manual_backups_and_other_files_whatever_the_clock_says(system, repository, monkeypatch):
    made = []
    for number, scheduled in enumerate([None, 30.0, 20.0, 10.0]):
        monkeypatch.setattr("dida.supervisor.backup.creation.time_of_day", lambda now=1000.0 - number: now)
        digest = system.put(bytes([number]))
        made.append(system.back_up(repository, scheduled))
        system.store.files.delete(digest)
    repository.files.write("notes.txt", b"mine")
    repository.files.write("000009-abcdef.history", b"of a killed backup")
    prune(repository, "another system", 1)
    prune(repository, made[0].setup.system, 1)
    kept = (0, 1, 3)  # the manual one, the last before the clock went back, and the newest
    assert repository.names() == [made[at].name for at in kept]
    assert set(dict(repository.contents.sizes())) == {sha256(bytes([at])).hexdigest() for at in kept}
    assert repository.files.listing().keys() & {"notes.txt", "000009-abcdef.history"} == {"notes.txt"}


def test_backups_of_an_emptied_storage_do_not_displace_the_last_good_one(system, directory):
    good = system.back_up(directory, 1.0)
    system.lineage = "empty"
    system.back_up(directory, 2.0)
    newest = system.back_up(directory, 3.0)
    prune(directory, good.setup.system, 1)
    assert directory.names() == [good.name, newest.name]


def test_the_backup_that_was_recovered_is_not_pruned(system, directory, monkeypatch):
    """It need not be the last one before the recovery."""
    recovered, _, last = (system.back_up(directory, float(time)) for time in range(3))
    monkeypatch.setattr("dida.supervisor.backup.former.check_stopped", lambda *arguments: [])
    assert dida("recover", directory.where, "--at", recovered.name).exit_code == 0
    Generations(system.folder).adopt(Generations(Path(".dida")).own())

    monkeypatch.setattr(schedule, "Connections", lambda access: system)
    duty = schedule.Schedule(system.folder, SystemState(["127.0.0.1:4"], pcs="127.0.0.1:4"), "", RecordingReporter())
    duty.tick(schedule.Plan(directory.where, 100.0, 1), time_of_day() + 1000)
    assert directory.names()[:-1] == [recovered.name, last.name]


def test_a_drill_does_not_follow_a_link_to_the_live_blob_store(system, directory):
    digest = system.put(b"content")
    system.back_up(directory)
    Path("data").mkdir()
    Path("data/blobs").symlink_to(system.store.where)
    assert dida("recover", directory.where, "--new-cluster").exit_code == 0
    own = Path(settings({}).blobs).resolve()
    assert own != Path(system.store.where) and (own / digest).exists()


def test_pruning_leaves_a_running_backup_alone(system, directory):
    system.during_snapshot = lambda: prune(directory, "", 1)
    directory.verify(system.back_up(directory), Progress())


@pytest.mark.parametrize("pattern", ["*.json", "*.records-1", "*.history", "*.blobs", "contents/*"])
def test_recovery_finds_a_flipped_bit_before_it_writes(system, directory, pattern):
    system.put(b"some content of a blob")
    system.back_up(directory)
    (file,) = Path(directory.where).glob(pattern)
    content = bytearray(file.read_bytes())
    content[-3] ^= 1
    file.write_bytes(content)
    result = dida("recover", directory.where, "--new-cluster")
    assert result.exit_code == 1 and f"{file} is damaged" in result.output
    assert not os.listdir()


def test_an_interrupted_recovery_cannot_be_started_but_can_be_repeated(system, directory, monkeypatch):
    system.back_up(directory)
    with monkeypatch.context() as patch:
        patch.setattr("shutil.move", lambda *paths: os.stat("missing"))
        assert dida("recover", directory.where, "--new-cluster").exit_code == 2
    assert "a recovery was interrupted" in dida("up").output
    assert dida("recover", directory.where, "--new-cluster").exit_code == 0
    assert not Path(".dida/recovering").exists()


def test_a_schedule_backs_up_once_for_each_time_and_reports_failures(system, directory, monkeypatch):
    monkeypatch.setattr(schedule, "Connections", lambda access: system)
    plan = schedule.Plan(directory.where, 100.0, 5)
    for now in (1000.0, 1099.0, 1100.0, 1200.0, 1251.0):
        for module in ("machine.pcs.backups", "supervisor.backup.creation"):
            monkeypatch.setattr(f"dida.{module}.time_of_day", lambda now=now: now)
        if now == 1200:
            system.views = {}
        schedule.Schedule(system.folder, SystemState(["127.0.0.1:4"], pcs="127.0.0.1:4"), "", RecordingReporter()).tick(
            plan, now
        )
        assert ("the storage is not serving" in BackupPort(system.folder).overdue()) == (now > 1250)
    assert [each.scheduled for each in directory.newest_first()] == [1100, 1000]


@pytest.mark.parametrize(
    ("table", "error"),
    [
        ('every = "1h"', "missing required field to"),
        ('to = "b"\nkeep = 0', "invalid backup.keep"),
        ('to = "b"\nevery = "daily"', "invalid every"),
        ('to = "b"\nevry = 1', "did you mean every"),
        ('to = "gs://b"', "is not a backup destination"),
        ('to = "$HOME/b"', "without variables"),
        ('to = "b"\n[cluster]\nservers = ["localhost"]', "shared directory"),
    ],
)
def test_a_wrong_table_is_refused(system, table, error):
    Path("dida.toml").write_text(f"[backup]\n{table}\n")
    result = dida("check")
    assert result.exit_code == 2 and error in result.output


@pytest.mark.parametrize("name", ["create", "list"])
def test_a_data_directory_may_be_named_like_a_subcommand(system, name):
    archive.create(Path(name), "s1", 1, "dida")
    assert dida("backup", name, "file").output == "saved 0 records of s1 in file\n"


@pytest.mark.usefixtures("cheap_keys")
def test_secrets_need_their_passphrase():
    encrypted = encrypt(Secrets("the key"), "pässword", "authority")
    assert decrypt(encrypted, "pässword", "authority") == Secrets("the key")
    for passphrase in ("", "password"):
        with pytest.raises(UserError, match="DIDA_BACKUP_PASSPHRASE"):
            decrypt(encrypted, passphrase, "authority")


def test_only_a_higher_generation_from_the_authority_supersedes(tmp_path):
    authority.create(tmp_path, "dida", utc())
    generations = Generations(tmp_path)
    signed = {}
    for tie_break in "acb":
        generations.begin(Generation(5, tie_break))
        signed[tie_break] = generations.own()
    generations.hear(signed["a"])
    with pytest.raises(Forbidden):
        generations.hear(structs.replace(signed["a"], number=6))
    assert not generations.is_behind()
    generations.hear(signed["c"])
    generations.hear(signed["a"])
    assert Generations(tmp_path).is_behind()


def test_recovery_does_not_guess_between_two_systems(system, directory, monkeypatch):
    first = system.back_up(directory)
    with monkeypatch.context() as patch:
        patch.setattr("dida.machine.pcs.backups.system_name", lambda folder: "another")
        system.back_up(directory)
    result = dida("recover", directory.where, "--new-cluster")
    assert result.exit_code != 0 and "--at" in result.output
    assert not os.listdir()
    assert dida("recover", directory.where, "--new-cluster", "--at", first.name).exit_code == 0
