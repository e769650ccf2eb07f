"""Recoveries of a cluster with three servers and a worker machine, in every order and under any partition.

Each server stands for one side of a partition. A generation is a number and a tie-break. `data` names the history that
a machine's nodes follow. A recovered server lists only itself, so the others do not know where it is.
"""

from itertools import permutations
from typing import NamedTuple

import pytest

from tests.models.explorer import explore

WORKER = 3
RULES = {
    "count up": "a recovery has lost to the cluster that it replaces",
    "tie-break": "two histories serve for good",
    "call former servers": "two histories serve for good",
    "only the lower stops": "the highest generation has stopped",
    "stay stopped": "a superseded server serves again",
    "restart": "the worker follows another history",
    "never go back": "the worker has gone back",
    "roster within a generation": "the highest generation has stopped",
}


class Machine(NamedTuple):
    generation: tuple = (0, 1)
    data: int = 0
    running: bool = True
    highest_seen: tuple = (0, 1)


def check(without=""):
    def changed(state, at, **changes):
        return (*state[:at], state[at]._replace(**changes), *state[at + 1 :])

    def hear(state, at, other):
        me = state[at]
        seen = max(me.highest_seen, other.generation)
        differs = other.generation != me.generation
        is_lower = me.generation < other.generation
        if at == WORKER:
            if is_lower or (differs and without == "never go back"):
                data = me.data if without == "restart" else other.data
                return changed(state, at, generation=other.generation, data=data, highest_seen=seen)
            return state
        is_revoked = differs and other.data and without == "roster within a generation"  # each revokes the other
        if is_lower or is_revoked or (differs and without == "only the lower stops"):
            return changed(state, at, running=False, highest_seen=seen)
        return state

    def steps(state):
        for caller, called in permutations(range(4), 2):
            one, other = state[caller], state[called]
            knows = caller == WORKER or not one.data or without != "call former servers"
            if knows and called != WORKER and one.running and other.running:
                after = hear(hear(state, called, one), caller, other)
                if after != state:
                    yield after

    def faults(state):
        yield changed(state, WORKER, running=not state[WORKER].running)
        for at, server in enumerate(state[:WORKER]):
            if without == "stay stopped":
                yield changed(state, at, running=True)
            unused = {0, 2, 3} - {each.generation[1] for each in state}
            for tie in () if server.data else [1] if without == "tie-break" else unused:
                new = (server.highest_seen[0] + (without != "count up"), tie)
                yield changed(state, at, generation=new, data=at + 1, running=True, highest_seen=new)

    def violation(state):
        servers = state[:WORKER]
        highest = max(each.generation for each in servers)
        if any(each.data and each.generation < Machine().generation for each in servers):
            return RULES["count up"]
        if not any(each.running and each.generation == highest for each in servers):
            return RULES["only the lower stops"]
        if any(each.running and each.generation < each.highest_seen for each in servers):
            return RULES["stay stopped"]
        return state[WORKER].generation < state[WORKER].highest_seen and RULES["never go back"]

    def stuck(state):
        histories = {each.data for each in state[:WORKER] if each.running}
        if len(histories) > 1:
            return RULES["tie-break"]
        return state[WORKER].running and {state[WORKER].data} != histories and RULES["restart"]

    return explore((Machine(),) * 4, steps, faults, violation, stuck)


def test_one_generation_remains():
    assert check() is None


@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_needed(rule):
    assert check(without=rule) == RULES[rule]
