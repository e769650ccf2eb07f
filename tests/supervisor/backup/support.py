"""What the tests of backups share."""

from hashlib import sha256
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
from click.testing import CliRunner

from dida.blobs.store import prepare, store_at
from dida.cli.main import main
from dida.errors import Unavailable
from dida.machine.pcs import backups as pcs
from dida.machine.pcs.backups import BackupPort
from dida.machine.project.locate import SystemState
from dida.process.clock import time_of_day
from dida.protocols.wire.backups import BackupBlobs, Setup
from dida.protocols.wire.messages import Ok, verb_of
from dida.protocols.wire.status import PcsStatus
from dida.scheduler.server.backups import BlobExport
from dida.storage.replication.state.snapshot import parts_of
from dida.supervisor import backups
from dida.supervisor.backup import former, restoring, source
from dida.supervisor.backup.creation import Creation
from dida.supervisor.backup.progress import Progress
from dida.supervisor.backup.repository import Group, Manifest, Repository
from dida.testing.memory import MemoryStorage
from tests.support.reporter import RecordingReporter
from tests.support.statuses import filled_by


class System:
    """Stands in for the connections to two storage nodes, a scheduler and a PCS."""

    def __init__(self, folder):
        self.folder = folder / "live/.dida"
        self.folder.mkdir(parents=True)
        self.location = prepare(str(folder / "store"))
        self.store = store_at(self.location)
        self.export = BlobExport(None)
        self.views = {1: "v1", 2: "v1"}
        self.during_snapshot = lambda: None
        self.awaited = None
        self.lineage = "first"

    def ask(self, node, request, timeout):
        def listed(*ports):
            return [{"url": f"127.0.0.1:{port}"} for port in ports]

        match verb_of(type(request)), getattr(request, "action", ""):
            case "system", _:
                return Ok((), {"storage": listed(1, 2), "schedulers": listed(3), "pcs": listed(4)})
            case "status", _:
                return Ok((), filled_by(BackupPort(self.folder), PcsStatus))
            case "backup-setup", _:
                return BackupPort(self.folder).setup(request.secrets)
            case "blobs", _:
                return Ok((), {"location": f"id@{self.folder}/not-mounted-here"})
            case "backup-blobs", _:
                return Ok((), self.export._perform(request, self.location))
            case "backup-history", _:
                return Ok((), {"archive": "", "entries": [], "cursor": 0, "more": False})
            case "list", _:
                self.awaited = request.after
            case "backup-records", "next":
                self.during_snapshot()
            case "backup-records", _:
                if node.port not in self.views:
                    raise Unavailable("it is cut off")
                position = {"view": self.views[node.port], "after": {f"stream{node.port}": 7}, "lineage": self.lineage}
                group = {"shard": "1 of 1", "replica": 1, "records": 0, "versions": 10}
                return Ok((), position | group | {"members": ["127.0.0.1:1", "127.0.0.1:2"]})
        return Ok()

    def close(self):
        pass

    def back_up(self, repository, scheduled=None):
        return Creation(source.Source(self, ["127.0.0.1:4"]), repository, Progress()).run("", scheduled)

    def put(self, content):
        return self.store.put_file([content], "").digest


def dida(*words):
    return CliRunner().invoke(main, list(map(str, words)))


TOKEN = "0123456789abcdef"
EVERY = 100


class Site(System):
    """A system in memory with its backup duty, which keeps one backup."""

    def __init__(self, folder):
        super().__init__(folder)
        self.repository = Repository(str(folder / "backups"))
        (self.folder.parent / "dida.toml").write_text(
            f'[backup]\nto = "{self.repository.where}"\nevery = "{EVERY}s"\nkeep = 1\n'
        )
        self.now = time_of_day()
        self.reporter = RecordingReporter()
        self.needed_by_runs = []
        self.records = []
        self.grace = 0.0
        self.restart()

    def ask(self, node, request, timeout):
        if isinstance(request, BackupBlobs) and request.action == "needed":
            return Ok((), self.export._perform(request, self.location, self.needed_by_runs))
        self.export._grace = self.grace
        return super().ask(node, request, timeout)

    def snapshot(self, node, id):
        yield {"records": [("key", [(1, 1, text)]) for text in self.records]}

    def restart(self, passphrase=""):
        state = SystemState(["127.0.0.1:4"], pcs="127.0.0.1:4")
        self.duty = backups.Schedule(self.folder, state, passphrase, self.reporter)

    def problems_after(self, periods):
        """Run the duty so many periods later, and return the problems in the status."""
        self.now += periods * EVERY
        self.duty.run_once(self.now)
        return "; ".join(filled_by(pcs.BackupPort(self.folder), PcsStatus).get("problems", ()))

    def newest(self):
        return next(self.repository.newest_first())

    def saved_files(self):
        self.repository.verify(self.newest(), Progress())
        return {name for name, _, _ in self.repository.read_lines(f"{self.newest().name}.blobs")}

    def lose(self, pattern):
        for path in Path(self.store.where).glob(pattern):
            path.unlink()


@pytest.fixture
def site(tmp_path, monkeypatch):
    site = Site(tmp_path)
    monkeypatch.chdir(site.folder.parent)
    monkeypatch.setattr(source, "FAILOVER_TIMEOUT", 0)
    monkeypatch.setattr(source.Source, "snapshot", site.snapshot)
    monkeypatch.setattr(backups, "Connections", lambda access: site)
    monkeypatch.setattr(backups, "monotonic", count(0, 1000).__next__)  # Every pause is over at once.
    return site


GOOD, BAD = (sha256(content).hexdigest() for content in (b"good", b"bad"))
SHOP = Setup("shop")


@pytest.fixture(autouse=True)
def replies(tmp_path, monkeypatch):
    """The reply of each former node, by port. Tests run in an empty directory."""
    by_port = {}

    def connect(node, access, timeout):
        if node.port not in by_port:
            raise Unavailable("it is down")
        return SimpleNamespace(ask=lambda request, timeout: by_port[node.port], close=lambda: None)

    monkeypatch.setattr(former, "Connection", connect)
    (tmp_path / "here").mkdir()
    monkeypatch.chdir(tmp_path / "here")
    return by_port


@pytest.fixture
def dest(tmp_path):
    return Repository(str(tmp_path / "backups"))


def back_up(dest, records=None, rows=None, runs=(), blobs=(), setup=SHOP, secrets=b"", age=0.0, lineage="first"):
    state = MemoryStorage(records).node.state
    restoring.write_rows(state, rows or {})
    dest.prepare()
    name = dest.next_name()
    listed = []
    for content in blobs:
        digest = sha256(content).hexdigest()
        dest.contents.write(digest, content)
        listed.append((digest, digest, len(content)))
    files = {"records-1": parts_of(state, 0.0), "history": [runs], "blobs": listed}
    hashes = {end: dest.write_lines(f"{name}.{end}", map(msgspec.json.encode, lines)) for end, lines in files.items()}
    groups = [Group("1 of 1", 1, ["127.0.0.1:1"], lineage, len(state.store), 10)]
    time = time_of_day() - age
    dest.commit(
        Manifest(name=name, time=time, setup=setup, secrets=secrets, groups=groups, hashes=hashes, blobs=len(blobs))
    )
    return name
