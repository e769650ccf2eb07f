"""What a backup does about lost blobs, keys and destinations, and what the status then says."""

import os
import shutil
from pathlib import Path

import pytest
from msgspec import structs

from dida.blobs import objects
from dida.blobs.references import pack
from dida.blobs.sweep import sweep
from dida.client.deploying.shipping import AppFiles, FolderFiles
from dida.errors import Unavailable, UserError
from dida.machine.pcs import backups as pcs
from dida.process.clock import time_of_day
from dida.protocols.wire.app import App
from dida.protocols.wire.backups import Secrets
from dida.supervisor.backup import source
from dida.supervisor.backup.creation import Creation
from dida.supervisor.backup.progress import Progress
from dida.supervisor.backup.pruning import prune
from dida.supervisor.backup.repository import Repository
from dida.supervisor.recovery.choice import choose
from tests.supervisor.backup import support
from tests.supervisor.backup.support import TOKEN, dida
from tests.support.buckets import FakeS3

site = support.site


@pytest.fixture
def with_authority(monkeypatch):
    original = source.Source.setup

    def setup(self, with_secrets):
        return structs.replace(original(self, False)[0], authority="ca"), Secrets("key") if with_secrets else None

    monkeypatch.setattr(source.Source, "setup", setup)
    monkeypatch.setattr("dida.supervisor.backup.creation.encrypt", lambda *arguments: b"encrypted")


@pytest.mark.parametrize("evidence", ["its marker", "a record", "a run", "the grace period"])
def test_a_vanished_blob_is_carried_forward_and_reported_until_it_is_back(site, evidence):
    blob = site.store.put_file([b"invoice"], "" if evidence == "a run" else TOKEN)
    site.records = [str(blob)] if evidence == "a record" else []
    site.needed_by_runs = [blob.digest] if evidence == "a run" else []
    site.grace = 3600.0 if evidence == "the grace period" else 0.0
    assert not site.problems_after(0)
    files = site.saved_files()
    site.lose(blob.digest if evidence == "its marker" else f"{blob.digest}*")
    for _ in range(3):
        assert blob.digest in site.problems_after(1)
        assert site.saved_files() == files
    assert len(site.repository.names()) == 1

    shutil.copy(Path(site.repository.contents.where, blob.digest), site.store.where)
    for marker in files - {blob.digest}:
        if evidence != "its marker":
            assert marker in site.problems_after(1)
            site.store.files.touch(marker)
    site.back_up(site.repository)
    assert not site.problems_after(0)


def test_the_parts_of_a_vanished_value_are_carried_forward_too(site):
    part = site.store.put_file([b"attachment"], "")
    contents = pack(f'["{part}"]', "input", limit=1).contents
    site.store.save(contents)
    site.needed_by_runs = [reference.digest for reference in contents]
    site.problems_after(0)
    files = site.saved_files()
    site.lose("?" * 64 + "*")
    assert "lost 2 blobs" in site.problems_after(1)
    assert site.saved_files() == files


def test_deleting_a_vanished_blob_gives_it_up(site):
    blob = site.store.put_file([b"invoice"], TOKEN)
    site.grace = 3600.0
    site.problems_after(0)
    site.lose(blob.digest)
    assert site.problems_after(1)
    site.store.release(blob)
    os.utime(Path(site.store.where, f"{blob.digest}.lease"), (site.now, site.now))  # File times are coarse.
    assert not site.problems_after(1)
    assert not list(site.repository.contents.sizes())


def test_a_kept_blob_that_no_backup_has_is_reported(site):
    blob = site.store.put_file([b"invoice"], TOKEN)
    site.lose(blob.digest)
    assert blob.digest in site.problems_after(0)
    assert blob.digest not in site.saved_files()


def test_expired_and_deleted_blobs_leave_the_backups(site):
    site.records = [str(site.store.put_file([b"temporary"], ""))]
    kept = site.store.put_file([b"invoice"], TOKEN)
    site.problems_after(0)
    site.store.release(kept)
    assert sweep(site.store.files, (), time_of_day() + 60, 1) == 2
    assert not site.problems_after(1)
    assert not list(site.repository.contents.sizes())


def test_the_first_failed_backup_is_reported_until_one_succeeds(site):
    views, site.views = site.views, {}
    problem = site.problems_after(0)
    assert "has failed" in problem and "tried again" in problem
    site.views = views
    assert not site.problems_after(0)


def test_lost_keys_are_reported_until_a_start_with_the_passphrase(site, with_authority):
    assert not site.problems_after(0)
    site.restart("secret")
    assert not site.problems_after(1)
    for _ in range(2):
        site.restart()
        assert "DIDA_BACKUP_PASSPHRASE" in site.problems_after(1)
    site.restart("secret")
    assert not site.problems_after(0)
    assert site.newest().secrets


def test_pruning_keeps_the_last_backup_with_keys(site, with_authority):
    made = []
    for number, passphrase in enumerate(["secret", "secret", "", ""]):
        creation = Creation(source.Source(site, ["127.0.0.1:4"]), site.repository, Progress())
        made.append(creation.run(passphrase, float(number)).name)
    prune(site.repository, site.newest().setup.system, 1)
    assert site.repository.names() == [made[1], made[3]]


def test_failed_pruning_is_reported_until_it_works_and_stops_no_backup(site):
    damaged = site.back_up(site.repository)
    site.repository.files.delete(f"{damaged.name}.blobs")
    assert f"delete {damaged.name}.json" in site.problems_after(0)
    assert site.newest().scheduled
    site.repository.files.delete(f"{damaged.name}.json")
    assert not site.problems_after(0)


def test_an_unmounted_destination_is_reported_until_it_is_back_or_accepted(site):
    place = site.repository.where
    site.problems_after(0)
    os.rename(place, "disk")
    for _ in range(2):
        site.restart()
        assert "mount it" in site.problems_after(1)
    assert sum("have vanished" in line for line in site.reporter.lines) == 1
    os.rename(place, "mount-point")
    os.rename("disk", place)
    assert not site.problems_after(0)

    os.rename(place, "disk")
    os.rename("mount-point", place)  # It still has the backups of the first outage.
    assert "mount it" in site.problems_after(1)
    site.back_up(site.repository)
    assert not site.problems_after(0)


@pytest.mark.parametrize("mistake", ['to = "me@nas:/b"', 'too = "b"', "to = 1", 'to = "b'])
def test_a_new_table_that_is_invalid_is_an_error(site, mistake):
    Path("dida.toml").write_text(f"[backup]\n{mistake}")
    with pytest.raises(UserError, match=r"dida\.toml"):
        site.problems_after(0)


def test_the_last_plan_holds_after_a_bad_edit_which_is_an_error_only_in_its_table(site):
    valid = Path("dida.toml").read_text()
    site.problems_after(0)
    Path("dida.toml").write_text(f"typo = 1\n{valid}")
    assert not site.problems_after(1)
    Path("dida.toml").write_text(f"{valid}typo = 1")
    with pytest.raises(UserError, match="typo"):
        site.problems_after(1)
    assert site.newest().name.startswith("000003")


def test_pruning_does_not_change_which_system_is_the_older(site):
    def back_up_and_choose(system):
        Path(".dida/system-id").write_text(system)
        site.problems_after(1)
        return choose(site.repository, None, system, site.reporter)[0]

    assert back_up_and_choose("older") == site.newest()
    with pytest.raises(UserError, match="--at"):
        back_up_and_choose("younger")
    for _ in range(4):
        assert back_up_and_choose("older") == site.newest()


@pytest.mark.parametrize("place", ["nas", "nas/shop", "missing/shop"])
def test_a_first_backup_in_what_may_be_a_mount_point_warns(site, place):
    os.mkdir("nas")
    for is_first in (True, False):
        creation = Creation(source.Source(site, ["127.0.0.1:4"]), Repository(place), Progress())
        creation.run("")
        assert any("mount" in warning for warning in creation.warnings) == is_first


@pytest.mark.parametrize("trace", ["", ".dida/logs", "data/s1"])
def test_a_system_keeps_its_id_on_another_host_and_an_existing_one_its_former_id(site, monkeypatch, trace):
    Path(trace).mkdir(parents=True, exist_ok=True)
    derived = pcs.system_name(site.folder)
    pcs.store_system_name(site.folder, "data")
    stored = pcs.system_name(site.folder)
    assert (stored == derived) == bool(trace)
    site.problems_after(0)
    monkeypatch.setattr("socket.gethostname", lambda: "recreated")
    pcs.store_system_name(site.folder, "data")
    site.problems_after(1)
    assert [backup.setup.system for backup in site.repository.newest_first()] == [stored]


@pytest.mark.parametrize("change", ["copied", "moved", "recreated around its data"])
def test_only_a_copy_of_a_project_gets_another_id(tmp_path, monkeypatch, change):
    def start(project):
        for name in (".dida", "data/s1"):
            (project / name).mkdir(parents=True, exist_ok=True)
        pcs.store_system_name(project / ".dida", str(project / "data"))
        return pcs.system_name(project / ".dida")

    project = tmp_path / "shop"
    first = start(project)
    if change == "copied":
        project = shutil.copytree(project, tmp_path / "staging")
    elif change == "moved":
        project = project.rename(tmp_path / "store")
    else:
        shutil.rmtree(project / ".dida")
        monkeypatch.setattr("socket.gethostname", lambda: "recreated")
    assert (start(project) != first) == (change == "copied")


@pytest.mark.parametrize("place", ["backups", "."])
def test_backups_in_the_project_are_not_deployed(site, place):
    Path("shop.py").touch()
    before = AppFiles(Path(), App(path=(".",))).files, FolderFiles(Path()).files
    site.put(b"a customer's file")
    site.back_up(Repository(place))
    bundle = AppFiles(Path(), App(path=(".",)))
    assert (bundle.files, FolderFiles(Path()).files) == before
    assert "backup" in next(bundle.warnings())


@pytest.mark.parametrize("place", ["backup@nas.example:/backups", "me@nas:backups", "nas.example:/b", "10.0.0.5:/b"])
def test_a_path_on_another_host_is_refused(site, place):
    for config in (f'[backup]\nto = "{place}"', f'blobs = "{place}"'):
        Path("dida.toml").write_text(config)
        result = dida("check")
        assert result.exit_code == 2 and "s3://BUCKET/PREFIX" in result.output
    assert "invalid backup destination" in dida("backup", "list", place).output


@pytest.mark.parametrize(
    ("table", "warning"),
    [('to = "b"\nevery = 6', "add a unit"), ('to = "b"\nevery = "6"', "add a unit"), ('to = "me@nas:/b"', "local")],
)
def test_a_doubtful_table_that_has_worked_gets_a_warning(site, table, warning):
    os.makedirs("me@nas:/b")
    Path("dida.toml").write_text(f"[backup]\n{table}")
    result = dida("check")
    assert result.exit_code == 0 and warning in result.output


@pytest.fixture
def s3(monkeypatch):
    with FakeS3() as server:
        server.listen()
        for name, value in server.variables.items():
            monkeypatch.setenv(name, value)
        yield server


def invalid_request(message):
    return 400, f"<Error><Code>InvalidRequest</Code><Message>{message}</Message></Error>".encode()


@pytest.mark.parametrize("has_object_lock", [True, False])
def test_only_a_bucket_that_asks_for_checksums_gets_them(site, s3, monkeypatch, has_object_lock):
    def refusal(request):
        if request.command != "PUT" or ("x-amz-checksum-sha256" in request.headers) == has_object_lock:
            return None
        return invalid_request("Content-MD5 OR x-amz-checksum- HTTP header is required with Object Lock parameters")

    s3.refusal = refusal
    monkeypatch.setattr(objects, "UPLOAD_PART_BYTES", 4096)
    site.put(os.urandom(10_000))
    repository = Repository("s3://backups/shop")
    repository.verify(site.back_up(repository), Progress())
    assert s3.parts


def test_an_error_has_the_message_of_s3(s3):
    s3.refusal = invalid_request("The key &quot;k&quot; is\ndisabled.")
    with pytest.raises(Unavailable, match=r'The key .?"k.?" is disabled'):
        objects.Bucket("s3://backups").write("name", b"")


def test_the_time_of_the_newest_backup_is_recorded(site):
    site.problems_after(1)
    assert pcs.schedule_state(site.folder).newest == site.newest().time
