"""A model of changes to the list of servers. Every rule is needed, and together they keep every promise.

A state has only what is on disks, and any server may stay silent for any time. That covers crashes, power cuts,
partitions, and a removed server that returns with its old disk or with an empty one.
"""

from itertools import combinations
from typing import NamedTuple

import pytest

from tests.models.explorer import explore

pytestmark = pytest.mark.release

RULES = {
    "the leaver's vote is on its disk before it counts": "two groups serve",
    "a server that has joined starts no empty group": "two groups serve",
    "only listed servers are admitted": "a member is not listed",
    "the view changes before the list": "a member is not listed",
    "only the list of a complete view is reported": "two lists have one version",
    "one change at a time": "the majority is given up",
    "a majority of the list stays": "the majority is given up",
    "a server counts once it has the data": "a voter lacks the data",
    "keys are revoked last": "a voter is revoked",
}
OWN_VOTE = "the leaver votes for its own removal"
NOBODY = frozenset()


class View(NamedTuple):
    ancestors: tuple
    members: frozenset
    listed: frozenset
    version: int = 0
    leaving: frozenset = NOBODY
    before: frozenset = NOBODY


class State(NamedTuple):
    views: tuple
    entered: tuple
    promised: tuple
    complete: frozenset
    loaded: frozenset


def subsets(servers):
    return (frozenset(some) for size in range(1, len(servers) + 1) for some in combinations(servers, size))


class Model:
    def __init__(self, machines, founders, changes, without=""):
        self.machines = frozenset(range(machines))
        self.changes = changes
        self.without = without
        first = frozenset(range(founders))
        disks = tuple(0 if each in first else None for each in range(machines))
        self.start = State((View((), first, first),), disks, disks, frozenset({0}), first)

    def has(self, rule):
        assert rule in (*RULES, OWN_VOTE)
        return rule != self.without

    def voters(self, view):
        return view.members - view.leaving if self.has(OWN_VOTE) else view.members

    def steps(self, state):
        for number, view in enumerate(state.views):
            for server in view.members if view.ancestors else ():
                if state.entered[server] in (None, *view.ancestors):
                    yield state._replace(entered=(*state.entered[:server], number, *state.entered[server + 1 :]))
            if all(state.entered[each] == state.promised[each] == number for each in view.members):
                yield state._replace(complete=state.complete | {number})
            if len(state.views) <= self.changes:
                yield from self.view_changes(state, number, view)

    def view_changes(self, state, number, view):
        is_complete = number in state.complete
        trusts_vote = view.leaving and not self.has("the leaver's vote is on its disk before it counts")
        quorums = frozenset({self.voters(view)}) | (NOBODY if is_complete or trusts_vote else view.before)
        admitted = view.listed - view.leaving if self.has("only listed servers are admitted") else self.machines
        for stay in subsets([each for each in view.members if state.entered[each] == number]):
            if not all(2 * len(stay & each) > len(each) for each in quorums):
                continue
            for members in (stay, *(stay | {each} for each in admitted - view.members)):
                following = view._replace(ancestors=(*view.ancestors, number), members=members, before=quorums)
                promised = tuple(len(state.views) if n in members else old for n, old in enumerate(state.promised))
                loaded = state.loaded | members if self.has("a server counts once it has the data") else state.loaded
                for each in (following, *(self.list_changes(view, following) if is_complete else ())):
                    yield state._replace(views=(*state.views, each), promised=promised, loaded=loaded)

    def list_changes(self, old, view):
        changed = view._replace(version=view.version + 1)
        if view.leaving and not (view.leaving & old.members and self.has("the view changes before the list")):
            yield changed._replace(listed=view.listed - view.leaving, leaving=NOBODY)
        if view.leaving and self.has("one change at a time"):
            return
        for server in self.machines - view.listed:
            yield changed._replace(listed=view.listed | {server})
        for server in view.listed - view.leaving:
            keeps_majority = 2 * len(view.members - {server}) > len(view.listed) - 1
            if keeps_majority or server not in view.members or not self.has("a majority of the list stays"):
                yield changed._replace(leaving=view.leaving | {server})

    def faults(self, state):
        """The only listed server starts with an empty disk, and so is a majority of all that it knows."""
        last = state.views[max(state.complete)]
        if len(last.listed) == 1 and not self.has("a server that has joined starts no empty group"):
            views = (*state.views, last._replace(ancestors=()))
            yield state._replace(views=views, complete=state.complete | {len(state.views)})

    def violation(self, state):
        newest = max(state.complete)
        last = state.views[newest]
        served = [state.views[number] for number in state.complete]
        reported = served if self.has("only the list of a complete view is reported") else state.views
        ever_listed = NOBODY.union(*(view.listed for view in served))
        revoked = ever_listed - last.listed if self.has("keys are revoked last") else state.views[-1].leaving
        leavers = last.leaving - state.views[last.ancestors[-1]].leaving if last.ancestors else NOBODY
        is_minority = 2 * len(last.members - last.leaving) <= len(last.listed - last.leaving)
        lists = {(view.version, view.listed) for view in reported}
        broken = {
            "two groups serve": state.complete - {newest, *last.ancestors},
            "a member is not listed": last.members - last.listed,
            "two lists have one version": len(lists) > len(dict(lists)),
            "the majority is given up": leavers & last.members and is_minority,
            "a voter lacks the data": self.voters(last) - state.loaded,
            "a voter is revoked": self.voters(last) & revoked,
        }
        return next((promise for promise, is_broken in broken.items() if is_broken), None)

    def explore(self, judge=None):
        return explore(self.start, self.steps, self.faults, judge or self.violation, lambda state: None)


def first_violation(without=""):
    models = (Model(*size, without) for size in ((2, 2, 4), (3, 1, 3), (3, 3, 2)))
    return next(filter(None, (model.explore() for model in models)), None)


def test_the_rules_keep_every_promise():
    assert first_violation() is None


@pytest.mark.long
@pytest.mark.parametrize("size", [(2, 2, 6), (3, 2, 4), (3, 3, 3)])
def test_they_do_so_over_more_changes(size):
    assert Model(*size).explore() is None


@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_needed(rule):
    assert first_violation(rule) == RULES[rule]


def test_two_servers_become_one_only_by_the_vote_of_the_leaver():
    def has_one_server(state):
        return len(state.views[max(state.complete)].listed) == 1

    assert Model(2, 2, 3).explore(has_one_server)
    assert not Model(2, 2, 3, OWN_VOTE).explore(has_one_server)
