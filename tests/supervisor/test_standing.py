"""Every standing against every command, from the files of a real directory."""

import shutil
from datetime import timedelta
from pathlib import Path

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from dida.cli import backup, local
from dida.cli import cluster as commands
from dida.errors import DidaError, Forbidden, UserError
from dida.machine.cluster.folder import MachineFolder
from dida.machine.cluster.generations import Generations
from dida.machine.cluster.registrar import Registrar
from dida.machine.cluster.standing import Action, Standing, is_allowed, require, standing_of
from dida.process.clock import utc
from dida.storage.disk import archive
from dida.supervisor import facts
from tests.support.memory_cluster import MemoryCluster

STATE = Path(".dida")
TABLE = """
files              standing    up      local   keep    join    rejoin  invite  leave   backup  survivor
none               ALONE       yes     yes     yes     yes     token   alone   alone   yes     backup
joining            JOINING     again   again   again   yes     token   again   again   yes     backup
left,joining       JOINING     again   again   again   yes     token   again   again   yes     backup
left               LEFT        left    yes     left    yes     token   alone   alone   yes     backup
server             MEMBER      yes     laptop  yes     yes     yes     yes     yes     yes     yes
server,joining     MEMBER      yes     laptop  yes     yes     yes     yes     yes     yes     yes
server,left        MEMBER      yes     laptop  yes     yes     yes     yes     yes     yes     yes
worker             MEMBER      yes     laptop  yes     yes     yes     server  yes     yes     backup
server,revoked     REMOVED     gone    laptop  gone    yes     token   gone    yes     yes     backup
server,unlisted    REMOVED     gone    laptop  yes     yes     token   gone    yes     yes     yes
worker,revoked     REMOVED     gone    laptop  gone    yes     token   gone    yes     yes     backup
worker,old,revoked REMOVED     gone    laptop  gone    yes     token   gone    yes     yes     backup
server,old         SUPERSEDED  newer   laptop  newer   yes     newer   newer   yes     yes     yes
server,old,revoked SUPERSEDED  newer   laptop  newer   yes     newer   newer   yes     yes     backup
worker,old         BEHIND      yes     laptop  yes     yes     yes     server  yes     yes     backup
recovering         RECOVERING  repeat  repeat  repeat  repeat  repeat  repeat  repeat  yes     rename
server,recovering  RECOVERING  repeat  repeat  repeat  repeat  repeat  repeat  repeat  yes     yes
"""
ROWS = {files: rest for files, *rest in map(str.split, TABLE.strip().splitlines()[1:])}
REFUSALS = {
    "again": "run dida join again",
    "alone": "is in no cluster",
    "backup": "give the place of a backup",
    "gone": "has been removed",
    "laptop": "in a checkout on your own machine",
    "left": "has left its cluster",
    "newer": "was recovered on a",
    "rename": "rename back",
    "repeat": "run the same dida recover command again",
    "server": "only a server can invite",
    "token": "the token is missing",
}


class Allowed(Exception):
    """Ends a command as soon as its machine's standing has allowed it."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = MemoryCluster(tmp_path_factory.mktemp("cluster"))
    cluster.recover("a")
    return cluster


@pytest.fixture
def prepare(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    STATE.mkdir()
    own = MachineFolder(STATE / "cluster")

    def prepare(files):
        for word in files.split(","):
            if word in ("server", "worker"):
                shutil.copytree(cluster.folder("b" if word == "server" else "w").path, own.path)
            elif word == "revoked":
                own.change(removed=True)
            elif word == "unlisted":
                own.learn(replace(own.machine.settings.server_list.adding("d"), names=("a", "c")))
            elif word == "old":
                Generations(own.path).hear(Generations(cluster.folder("a").path).own())
            elif word != "none":
                (STATE / word).touch()

    return prepare


def test_the_table_has_every_standing():
    """Only `dida server` knows the empty standing, which test_server.py covers."""
    assert {row[0] for row in ROWS.values()} == {each.name for each in Standing if each is not Standing.EMPTY}


@pytest.mark.parametrize("files", ROWS)
def test_each_command_does_what_the_standing_allows(cluster, prepare, monkeypatch, files):
    def stop_if_allowed(known, action):
        require(known, action)
        raise Allowed(action)

    prepare(files)
    monkeypatch.setattr("dida.machine.cluster.standing.require", stop_if_allowed)
    monkeypatch.setattr("socket.getaddrinfo", lambda *args, **more: pytest.fail("it has not asked for its standing"))
    token = Registrar(cluster.folder("a")).invite("server", utc() + timedelta(hours=1))
    lines = {
        Action.UP: (local.up, ["--host=not a name"]),
        Action.UP_LOCAL: (local.up, ["--local", "--host=not a name"]),
        Action.JOIN: (commands.join, ["localhost:1", token]),
        Action.JOIN_WITHOUT_TOKEN: (commands.join, ["localhost:1"]),
        Action.INVITE: (commands.invite, ["--role=worker"]),
        Action.LEAVE: (commands.leave, []),
        Action.RECOVER_FROM_BACKUP: (backup.recover, ["backups"]),
        Action.RECOVER_FROM_SURVIVOR: (backup.recover, []),
    }
    standing, *cells = ROWS[files]
    for action, cell in zip(Action, cells, strict=True):
        known = facts.facts_for(STATE, action)
        assert standing_of(known).name == standing
        assert is_allowed(known, action) == (cell == "yes"), action
        if action is Action.KEEP_RUNNING:
            with pytest.raises((Allowed, DidaError)) as raised:
                facts.require(STATE, action)
            outcome = raised.value
        else:
            outcome = CliRunner().invoke(*lines[action]).exception
        if cell == "yes":
            assert isinstance(outcome, Allowed) and outcome.args == (action,), (action, outcome)
        else:
            assert isinstance(outcome, DidaError) and REFUSALS[cell] in str(outcome), (action, outcome)


def test_a_machine_that_has_left_still_starts_a_system_of_its_own(prepare):
    prepare("left")
    facts.require_startable(STATE, {"memory": True}, has_script=False)
    facts.require_startable(STATE, {}, has_script=True)
    with pytest.raises(Forbidden):
        facts.require_startable(STATE, {"data": "data"}, has_script=False)
    archive.create(Path("data/s1"), "s1", 1, "dida")
    facts.require_startable(STATE, {"data": "data"}, has_script=False)
    Path("data/cluster").touch()
    with pytest.raises(Forbidden):
        facts.require_startable(STATE, {"data": "data"}, has_script=False)


def test_a_server_that_cannot_read_its_generation_may_leave_but_not_start(prepare):
    prepare("server")
    (STATE / "cluster/generation-heard.json").write_text("{")
    facts.require(STATE, Action.LEAVE)
    with pytest.raises(UserError, match="cannot read"):
        facts.require(STATE, Action.UP)
