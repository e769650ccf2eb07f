"""An exhaustive model of multi-key commit: three members, two keys, every interleaving, up to two crashes.

Each transaction checks that its keys are still in their initial version, and writes some of them. A message in flight
is a step that has not been taken yet, so messages are delayed and reordered freely. A view change is one step.

The model imports nothing from the product. Second rounds, duplicate messages, disks and overlapping view changes are
left to the simulator.
"""

from itertools import combinations, permutations
from typing import NamedTuple

import pytest

from tests.models.explorer import explore

pytestmark = pytest.mark.release

MEMBERS = (0, 1, 2)
HOMES = {"x": 0, "y": 1}
"""The coordinator of each key before the switch."""
INITIAL = (0, 0)
"""A version is (number, -member), so that the greatest is the newest."""

RULES = (
    "a commit is one record",
    "all keys have one coordinator",
    "the coordinator switches in a view change",
    "a transaction heads the queues of all its keys",
    "outcomes arrive before the next prepare",
    "a member prepares all keys or none",
    "checked keys are locked",
    "a write to a checked key depends on the commit",
    "a newer version of any key ends the prepared record",
    "a refusal waits until all members hold the newer version",
    "a new view commits what all survivors prepared",
    "a new view commits nothing else",
)


class Request(NamedTuple):
    checks: str
    writes: str
    member: int | None = None
    """Where a plain write is sent; None for a transaction."""


class Record(NamedTuple):
    request: Request
    keys: str
    version: tuple
    needs: frozenset = frozenset()
    """Commits that must be logged first."""


class Member(NamedTuple):
    log: frozenset = frozenset()
    prepared: frozenset = frozenset()
    locks: frozenset = frozenset()
    """The requests that hold locks here."""

    def newest(self, key):
        return max((record.version for record in self.log if key in record.keys), default=INITIAL)

    def stale(self, keys):
        return any(self.newest(key) != INITIAL for key in keys)

    def release(self, requests):
        prepared = frozenset(record for record in self.prepared if record.request not in requests)
        return Member(self.log, prepared, self.locks - requests)


class Round(NamedTuple):
    request: Request
    coordinator: int
    asked: frozenset = frozenset()
    agreed: bool = True


class State(NamedTuple):
    members: tuple = (Member(),) * len(MEMBERS)
    view: tuple = MEMBERS
    switched: bool = False
    rounds: frozenset = frozenset()
    applied: frozenset = frozenset()
    refused: frozenset = frozenset()
    """These two are what the clients were told."""
    real_time: frozenset = frozenset()
    """Pairs of a request and a transaction that started after it was acknowledged."""

    def at(self, number, member):
        return self._replace(members=(*self.members[:number], member, *self.members[number + 1 :]))

    @property
    def logged(self):
        return frozenset().union(*(self.members[number].log for number in self.view))


class Model:
    def __init__(self, requests, without=None):
        self.requests = requests
        self.rule = {rule: rule != without for rule in RULES}

    def steps(self, state):
        """Yield every state that can follow."""
        begun = state.applied | state.refused | {each.request for each in state.rounds}
        for request in set(self.requests) - begun:
            yield from self.start(state, request) if request.member is None else self.write(state, request)
        for current in state.rounds:
            yield from (self.prepare(state, current, number) for number in set(state.view) - current.asked)
            if current.asked == set(state.view):
                yield from self.decide(state, current)
        for number in state.view:
            member = state.members[number]
            for record in state.logged - member.log:  # gossip, or COMMIT
                if record.needs <= member.log:
                    yield state.at(number, self.log(member, {record}))
            for request in member.locks & state.refused:
                yield state.at(number, member.release({request}))
        if not state.switched and self.rule["all keys have one coordinator"]:
            barrier = self.rule["the coordinator switches in a view change"]
            yield (self.change_view(state, state.view) if barrier else state)._replace(switched=True)

    def crashes(self, state):
        for size in range(1, len(state.view)):
            yield from (self.change_view(state, survivors) for survivors in combinations(state.view, size))

    def write(self, state, request):
        member, key = state.members[request.member], request.writes
        locked = (each.checks if self.rule["checked keys are locked"] else each.writes for each in member.locks)
        if request.member in state.view and key not in "".join(locked):
            checked = self.rule["a write to a checked key depends on the commit"]
            needs = frozenset(r for r in commits(member.log) if key in (r.request.checks if checked else r.keys))
            record = Record(request, key, (member.newest(key)[0] + 1, -request.member), needs)
            yield state.at(request.member, self.log(member, {record}))._replace(applied=state.applied | {request})

    def start(self, state, request):
        if len(request.checks) > 1 and not state.switched and self.rule["all keys have one coordinator"]:
            return
        home = HOMES[request.checks[0]]
        coordinator = home if home in state.view and not state.switched else state.view[0]
        queues = None if self.rule["a transaction heads the queues of all its keys"] else 1
        busy = {key for each in state.rounds if each.coordinator == coordinator for key in each.request.checks[:queues]}
        if busy.isdisjoint(request.checks[:queues]):
            state = state._replace(real_time=state.real_time | {(earlier, request) for earlier in state.applied})
            yield self.prepare(state, Round(request, coordinator), coordinator)

    def records(self, current):
        writes = current.request.writes
        parts = [writes] if self.rule["a commit is one record"] else writes
        return {Record(current.request, keys, (1, -current.coordinator)) for keys in parts}

    def prepare(self, state, current, number):
        member, request = state.members[number], current.request
        if self.rule["outcomes arrive before the next prepare"]:
            member = self.log(member, commits(state.members[current.coordinator].log) - member.log)
        # a new lock supersedes older ones, whose release may be late
        member = member.release({each for each in member.locks if set(each.checks) & set(request.checks)})
        tested = request.checks if self.rule["a member prepares all keys or none"] else request.checks[0]
        agrees = not member.stale(tested)
        prepared = member.prepared | self.records(current) if agrees else member.prepared
        following = current._replace(asked=current.asked | {number}, agreed=current.agreed and agrees)
        state = state.at(number, Member(member.log, prepared, member.locks | {request}))
        return state._replace(rounds=state.rounds - {current} | {following})

    def decide(self, state, current):
        request, number = current.request, current.coordinator
        member, ended = state.members[number], state._replace(rounds=state.rounds - {current})
        everywhere = self.rule["a refusal waits until all members hold the newer version"]
        if current.agreed and self.records(current) <= member.prepared:
            yield ended.at(number, self.log(member, self.records(current)))._replace(applied=state.applied | {request})
        elif all(state.members[each].stale(request.checks) for each in (state.view if everywhere else [number])):
            yield ended._replace(refused=state.refused | {request})

    def log(self, member, records):
        written = {key for record in records for key in record.keys}
        any_key = self.rule["a newer version of any key ends the prepared record"]
        prepared = frozenset(r for r in member.prepared if written.isdisjoint(r.request.checks if any_key else r.keys))
        return Member(member.log | records, prepared, member.locks).release({record.request for record in records})

    def change_view(self, state, survivors):
        """Level the survivors. Clients retry by id: they hear `ok` if their record is there, or start again."""
        state = state._replace(view=survivors, rounds=frozenset())
        log, prepared = state.logged, [state.members[number].prepared for number in survivors]
        if self.rule["a new view commits what all survivors prepared"]:
            log |= frozenset.intersection(*prepared)
        if not self.rule["a new view commits nothing else"]:
            log |= frozenset.union(*prepared)
        members = tuple(Member(log) if number in survivors else Member() for number in MEMBERS)
        return state._replace(members=members, applied=state.applied | {record.request for record in log})

    def explore(self):
        """Return the first broken promise in any reachable state, or None."""
        return explore(State(), self.steps, self.crashes, violation, deadlock)


def deadlock(state):
    return "deadlock" if state.rounds or any(member.locks for member in state.members) else None


def commits(log):
    return {record for record in log if record.request.member is None}


def violation(state):
    versions = {record.request: record.version for record in state.logged}
    if any(request.member is None and request not in versions for request in state.applied):
        return "an acknowledged commit is lost"
    if state.refused & versions.keys():
        return "a refused commit is applied"
    for member in state.members:
        if any(member.newest(key) == INITIAL for record in member.log for key in record.request.writes):
            return "a part of a commit is visible"
    if not any(explains(order, versions, state.real_time) for order in permutations(versions)):
        return "not serializable"
    return None


def explains(order, versions, real_time):
    """Return True if, in this serial order, all checks hold, versions grow and real time is respected."""
    return not any(
        set(first.writes) & set(second.checks)
        or (set(first.writes) & set(second.writes) and versions[first] >= versions[second])
        or (second, first) in real_time
        for first, second in combinations(order, 2)
    )


SCENARIOS = {
    "a checked key and a plain write": (Request("xy", "x"), Request("", "y", 2)),
    "a transfer and two plain writes": (Request("xy", "xy"), Request("", "x", 0), Request("", "y", 2)),
    "write skew": (Request("xy", "x"), Request("yx", "y"), Request("", "y", 1)),
    "a compare-and-swap across the switch": (Request("xy", "x"), Request("y", "y"), Request("", "y", 0)),
    "a commit without writes": (Request("xy", ""), Request("yx", "yx"), Request("", "x", 2)),
}


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_the_rules_are_sufficient(scenario):
    """No interleaving loses, splits, misorders or blocks a commit."""
    assert Model(SCENARIOS[scenario]).explore() is None


@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_necessary(rule):
    """Without any one rule, some interleaving breaks a promise."""
    assert any(Model(requests, without=rule).explore() for requests in SCENARIOS.values())
