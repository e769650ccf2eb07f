"""An exhaustive model of the ledger's leases, over four terms. It imports nothing from the product.

A standby may take over at any moment, since a refused connection may be wrong evidence. A deposed leader goes on
unaware until its lease ends. The model has no clock: to wait out a lease is to wait until that lease has ended.
"""

from typing import NamedTuple

import pytest

from tests.models.explorer import explore

TERMS = 4
TWO_ACT = "two leaders dispatch steps"
RULES = {
    "a leader gives up its lease before it marks the row": TWO_ACT,
    "a successor waits out the lease of an unmarked row": TWO_ACT,
    "a takeover clears the mark": TWO_ACT,
    "the row carries earlier leases to the next takeover": TWO_ACT,
    "a leader reads the row before it says that a run is missing": "an acknowledged run reads as missing",
}


class State(NamedTuple):
    waits: tuple = (frozenset(),)
    """For each term, the terms whose leases its leader waits out. The last one has the row."""
    leases: frozenset = frozenset({0})
    is_marked: bool = False
    accepted_in: int | None = None


class Model:
    def __init__(self, without=None):
        self.rule = {rule: rule != without for rule in RULES}

    def steps(self, state):
        term = len(state.waits) - 1
        for each in state.leases:
            yield state._replace(leases=state.leases - {each})
        if not state.is_marked:
            yield state._replace(leases=state.leases | {term})
            gives_up = self.rule["a leader gives up its lease before it marks the row"]
            yield state._replace(is_marked=True, leases=state.leases - {term} if gives_up else state.leases)
            if state.accepted_in is None:
                yield state._replace(accepted_in=term)
        if term + 1 < TERMS:
            yield self.take_over(state, term)

    def take_over(self, state, term):
        waits = state.waits[-1] if self.rule["the row carries earlier leases to the next takeover"] else frozenset()
        if not state.is_marked and self.rule["a successor waits out the lease of an unmarked row"]:
            waits |= {term}
        is_marked = state.is_marked and not self.rule["a takeover clears the mark"]
        return state._replace(waits=(*state.waits, waits), leases=state.leases | {term + 1}, is_marked=is_marked)

    def violation(self, state):
        if sum(not state.waits[term] & state.leases for term in state.leases) > 1:
            return TWO_ACT
        answering = state.leases
        if self.rule["a leader reads the row before it says that a run is missing"]:
            answering &= {len(state.waits) - 1}
        if state.accepted_in is not None and any(term < state.accepted_in for term in answering):
            return "an acknowledged run reads as missing"
        return None

    def breaks(self):
        return explore(State(), self.steps, lambda state: (), self.violation, lambda state: None)


def test_the_rules_are_sufficient():
    assert Model().breaks() is None


@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_necessary(rule):
    assert Model(without=rule).breaks() == RULES[rule]
