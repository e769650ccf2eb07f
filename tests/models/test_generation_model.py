"""Recoveries of a cluster with three servers and a worker machine, in every order and under any partition.

A state has the files of each machine. A step writes them to a temporary directory, and runs one round of a machine's
real duties while at most one server is reachable. Each round has a new supervisor, so only files outlast it. The clock
of the recoveries stands still, which leaves their order to the counting and the tie-break.
"""

from functools import cache
from typing import NamedTuple

import pytest

from dida.base.addresses import Address
from dida.errors import Forbidden, Unavailable
from dida.machine.cluster import standing
from dida.machine.cluster.generations import Generations
from dida.machine.cluster.standing import Action, Standing
from dida.process.clock import utc
from dida.protocols.wire.backups import Generation
from dida.supervisor import facts
from dida.supervisor.duties import Duties, Duty
from dida.supervisor.generations import Exchange, FollowRecovery
from dida.supervisor.recovery import steps as recovery
from dida.supervisor.upkeep import Upkeep
from tests.models.explorer import explore
from tests.support.memory_cluster import SERVERS, WORKER, MemoryCluster
from tests.support.reporter import RecordingReporter

FIRST = Generation().rank
GONE_BACK = "a machine has gone back to an older generation"
HIGHEST_STOPPED = "the highest generation has stopped"
KEEPS_SERVING = "a superseded server keeps serving"
STARTS_AGAIN = "a superseded server can start again"
MERGED = "rosters have merged across generations"
TWO_HISTORIES = "two histories serve for good"
LEFT_BEHIND = "the worker follows another history"


class MachineState(NamedTuple):
    name: str
    files: frozenset = frozenset()
    is_running: bool = True
    history: str = ""
    """The recovered server whose records the machine's nodes follow."""
    highest_ever: tuple = FIRST
    # The rest is derived from the files.
    own: tuple = FIRST
    highest: tuple = FIRST
    servers: tuple = ()
    roster_origins: int = 1
    """The number of generations from which its roster has keys that no other generation knows."""
    may_start: bool = True


class Model:
    def __init__(self, root, monkeypatch):
        monkeypatch.setattr("os.fsync", lambda descriptor: None)
        monkeypatch.setattr(Duty, "grace", 0)
        monkeypatch.setattr(recovery, "utc", cache(utc))
        monkeypatch.setattr(recovery, "token_hex", lambda size: self.tie_break)
        self.cluster = MemoryCluster(root)
        self.shared_keys = {self.cluster.folder(name).machine.key for name in (*SERVERS, WORKER)}
        self.cluster.folder(WORKER).path.with_name("system.json").touch()
        self.on_disk = {}
        self.called_by = {}
        self.run_duties = cache(self.run_duties)
        self.recover = cache(self.recover)

    def check(self, tie_breaks="xy"):
        """Return the first broken promise, with as many recoveries as there are tie-breaks."""
        self.tie_breaks = tie_breaks
        start = tuple(self.read(MachineState(name)) for name in (*SERVERS, WORKER))
        return explore(start, self.steps, self.faults, violation, stuck)

    def write(self, machine):
        path = self.cluster.folder(machine.name).path
        for name, _ in self.on_disk[machine.name] - machine.files:
            (path / name).unlink()
        for name, content in machine.files - self.on_disk[machine.name]:
            (path / name).touch(0o600)
            (path / name).write_bytes(content)

    def read(self, machine):
        folder = self.cluster.folder(machine.name)
        files = self.on_disk[machine.name] = frozenset((each.name, each.read_bytes()) for each in folder.path.iterdir())
        if files == machine.files:
            return machine
        generations = Generations(folder.path)
        return machine._replace(
            files=files,
            highest_ever=max(machine.highest_ever, generations.highest().rank),
            own=generations.own().rank,
            highest=generations.highest().rank,
            servers=folder.machine.settings.servers,
            roster_origins=len(folder.roster().members.keys() - self.shared_keys),
            may_start=standing.is_allowed(facts.facts_for(folder.path.parent, Action.UP), Action.UP),
        )

    def run_duties(self, machine, reachable, can_restart):
        """Return the machine, and the servers that it can reach, after one round."""

        def restart():
            nonlocal machine
            if not can_restart:
                raise Unavailable("a worker cannot start")
            machine = machine._replace(history=" ".join(folder.machine.settings.servers))

        for each in (machine, *reachable):
            self.write(each)
        self.cluster.reachable = {each.name for each in reachable}
        folder = self.cluster.folder(machine.name)
        duties = Duties(machine.name, RecordingReporter())
        upkeep = Upkeep(folder, self.cluster.peers_of(machine.name), duties, restart)
        upkeep.add_duties()
        self.cluster.called = self.called_by.setdefault(machine, set())
        duties.run_once(0)
        assert all("a worker cannot start" in each for each in duties.problems()), duties.problems()
        try:
            upkeep.check()
        except Forbidden:
            machine = machine._replace(is_running=False)
        return [self.read(each) for each in (machine, *reachable)]

    def recover(self, server, tie_break):
        self.write(server)
        self.tie_break = tie_break
        self.cluster.recover(server.name)
        return [self.read(server._replace(is_running=True, history=server.name))]

    def rounds(self, state, machine, can_restart=True):
        if not machine.is_running:
            return
        yield changed(state, self.run_duties(machine, (), can_restart))
        for server in state[:-1]:
            if server.is_running and server.name in self.called_by[machine]:
                yield changed(state, self.run_duties(machine, (server,), can_restart))

    def steps(self, state):
        return [after for machine in state for after in self.rounds(state, machine) if after != state]

    def faults(self, state):
        yield from self.rounds(state, state[-1], can_restart=False)
        recovered = [each for each in state[:-1] if each.history]
        unused = list(self.tie_breaks)
        for each in recovered:
            unused.remove(each.own[1])
        for tie_break in unused:  # the servers are alike, so they are recovered in the order of their names
            yield changed(state, self.recover(state[len(recovered)], tie_break))


def changed(state, machines):
    by_name = {each.name: each for each in (*state, *machines)}
    return tuple(by_name.values())


def violation(state):
    servers = state[:-1]
    highest = max(each.own for each in servers)
    if any(each.highest < each.highest_ever for each in state):
        return GONE_BACK
    if any(each.roster_origins > 1 for each in state):
        return MERGED
    if not any(each.is_running and each.own == highest for each in servers):
        return HIGHEST_STOPPED
    if any(each.may_start and each.own < each.highest for each in servers):
        return STARTS_AGAIN
    return None


def stuck(state):
    *servers, worker = state
    serving = [each for each in servers if each.is_running]
    if any(each.own < each.highest for each in serving):
        return KEEPS_SERVING
    if len({each.history for each in serving}) > 1:
        return TWO_HISTORIES
    # A worker machine that has followed the loser of two recoveries knows no running server, and needs dida join.
    knows_a_server = any(each.name in worker.servers for each in serving)
    if not worker.is_running or (knows_a_server and worker.history != serving[0].history):
        return LEFT_BEHIND
    return None


@pytest.fixture
def model(tmp_path, monkeypatch):
    return Model(tmp_path, monkeypatch)


@pytest.mark.parametrize("tie_breaks", ["xy", pytest.param("xyz", marks=pytest.mark.long)])
def test_one_generation_remains(model, tie_breaks):
    assert model.check(tie_breaks) is None


def without_counting(target, system, heard, known, real=recovery._next_generation):
    return real(target, system, [], known)


def sharing_with_anybody(exchange, server):
    exchange.ask(server)
    return exchange._generations.highest()


def yielding_to_anybody(generations, other, real=Generations.hear):
    real(generations, other)
    if other.rank < generations.own().rank:
        generations.adopt(other)


def also_when_superseded(action):
    return standing._ALLOWED | {action: standing._ALLOWED[action] | {Standing.SUPERSEDED}}


def stopping_on_both_sides(upkeep, real=Upkeep.check):
    real(upkeep)
    if upkeep._exchange.former_servers():
        raise Forbidden("there is another generation")


BUGS = {
    "count up": (recovery, "_next_generation", without_counting, "xy", GONE_BACK),
    "call former servers": (Exchange, "former_servers", lambda self: [], "xy", TWO_HISTORIES),
    "stop": (standing, "_ALLOWED", also_when_superseded(Action.KEEP_RUNNING), "x", KEEPS_SERVING),
    "only the lower stops": (Upkeep, "check", stopping_on_both_sides, "x", HIGHEST_STOPPED),
    "stay stopped": (standing, "_ALLOWED", also_when_superseded(Action.UP), "x", STARTS_AGAIN),
    "restart": (FollowRecovery, "run_once", lambda self, now: None, "x", LEFT_BEHIND),
    "never go back": (Generations, "hear", yielding_to_anybody, "x", GONE_BACK),
    "roster within a generation": (Exchange, "shared_generation", sharing_with_anybody, "x", MERGED),
}


@pytest.mark.parametrize("rule", BUGS)
def test_every_rule_is_needed(model, monkeypatch, rule):
    owner, name, replacement, tie_breaks, broken_promise = BUGS[rule]
    monkeypatch.setattr(owner, name, replacement)
    assert model.check(tie_breaks) == broken_promise


def test_the_tie_break_is_needed(model):
    assert model.check("xx") == TWO_HISTORIES


def test_only_a_server_of_the_highest_generation_shares_its_roster(tmp_path):
    """The model cannot see these refusals, because the keys that a recovery revokes protect the rosters too."""
    cluster = MemoryCluster(tmp_path)
    newest = cluster.recover("a")

    def shared(name, server):
        return Exchange(cluster.folder(name), cluster.peers_of(name)).shared_generation(Address(server, 1))

    assert shared(WORKER, "b") == Generation()
    assert shared(WORKER, "a") == newest
    assert shared(WORKER, "b") is None
    assert shared("a", "c") is None
    assert shared("c", "a") is None
