"""An exhaustive model of the ledger: two leaders, and one run in which a signal races a timer to start one child.

The second leader takes over at any moment. The first has then crashed, or goes on unaware for as long as it likes, and
so does every execution of the child. In addition, one worker may be given up for lost, or one write may be lost with
its storage node. The child makes one write or none, depending on what it happens to read.

The model imports nothing from the product. A commit is one step: test_commit_model.py has its inside.
"""

from typing import NamedTuple

import pytest

from tests.models.explorer import explore

pytestmark = pytest.mark.release

FIRST = (0, 0)
"""An epoch is (term, number)."""

RULES = {
    "a batch replaces the leader row by version": "a committed batch is undone",
    "a new leader loads the newest rows": "a committed batch is undone",
    "a signal is acknowledged after its commit": "an acknowledged signal is lost",
    "signals carry ids": "an event is delivered twice",
    "a timer is a row": "the run never ends",
    "events after the last turn make a run runnable": "the run never ends",
    "a child is dispatched after the commit of its intent": "a child runs without its intent",
    "only the leader that committed the intent uses the first epoch": "the writes are not the recorded ones",
    "an adopted outcome is verified": "the writes are not the recorded ones",
    "a deposed leader never outbids the epochs of its successor": "the writes are not the recorded ones",
    "the commit of an outcome depends on the child's writes": "the writes are not the recorded ones",
    "a child is fenced before its failure is recorded": "the writes are not the recorded ones",
    "a journal is forgotten after the commit of the outcome": "the run never ends",
    "the journal of an open run does not expire": "the run never ends",
    "any other journal expires": "a journal is left behind",
    "a forgotten id is refused for as long as an execution may use it": "the writes are not the recorded ones",
}
"""Each with a promise that is broken without it."""


class Row(NamedTuple):
    events: tuple = ()
    intent: str = ""
    """The child's argument: the event that won the race."""
    outcome: tuple | None = None
    """The writes of the child, whether it succeeded or failed."""


class Leader(NamedTuple):
    term: int
    row: Row
    saved: Row
    epoch: tuple | None = None
    """The last one that it used for the child."""
    inherited: bool = False
    waiting: bool = False
    """For the execution in `epoch`."""
    woken: bool = False


class Execution(NamedTuple):
    epoch: tuple
    term: int
    argument: str
    fenced: bool
    report: tuple | None = None
    """The writes that it believes it has made, once it has finished."""


class Journal(NamedTuple):
    promised: tuple = FIRST
    writes: tuple = ()


class State(NamedTuple):
    leaders: frozenset = frozenset({Leader(0, Row(), Row())})
    term: int = 0
    row: Row = Row()
    """These two are in the store."""
    executions: frozenset = frozenset()
    journal: Journal | None = Journal()
    """None: it is forgotten, and its id is refused."""
    writes: tuple = ()
    """What the user's records show."""
    acknowledged: bool = False
    undone: bool = False
    mishap: bool = False

    def led(self, leader, **changes):
        return self._replace(leaders=self.leaders - {leader} | {leader._replace(**changes)})

    def noted(self, leader, **changes):
        return self.led(leader, row=leader.row._replace(**changes), woken="events" in changes)

    def fence(self, epoch):
        """Return None if the storage refuses."""
        if self.journal and self.journal.promised <= epoch:
            return self._replace(journal=self.journal._replace(promised=epoch))
        return None


class Model:
    def __init__(self, without=None):
        self.rule = {rule: rule != without for rule in RULES}

    def steps(self, state):
        """Yield what must happen. A deposed leader may have crashed, so nothing that it does is among it."""
        for leader in state.leaders:
            if leader.term == state.term:
                yield from self.lead(state, leader)
        for execution in state.executions:
            if execution.report is None:
                yield from self.execute(state._replace(executions=state.executions - {execution}), execution)
        if state.row.outcome is not None and state.journal and self.rule["any other journal expires"]:
            yield state._replace(journal=None)

    def faults(self, state):
        """Yield what may happen."""
        if state.term == 0:
            row = state.row if self.rule["a new leader loads the newest rows"] else Row()
            yield state._replace(term=1, leaders=state.leaders | {Leader(1, row, row, inherited=bool(row.intent))})
        for leader in state.leaders:
            yield from self.signal(state, leader)
            if leader.term < state.term:
                yield from self.lead(state, leader)
            if leader.saved.intent and leader.row.outcome is None:
                yield from self.give_up(state, leader)
                if leader.waiting and not state.mishap:  # its worker seems lost
                    yield state.led(leader, waiting=False)._replace(mishap=True)
        if state.journal and state.writes and state.row.outcome is None and not state.mishap:
            yield state._replace(writes=(), journal=state.journal._replace(writes=()), mishap=True)
        if state.writes and not self.rule["the journal of an open run does not expire"]:
            yield state._replace(journal=None)
        in_use = any(each.report is None for each in state.executions) or len(state.leaders) > 1
        remembered = in_use and self.rule["a forgotten id is refused for as long as an execution may use it"]
        if not (state.journal or remembered):
            yield state._replace(journal=Journal())

    def signal(self, state, leader):
        """The client repeats its signal, to either leader, until it is acknowledged."""
        copies = leader.row.events.count("signal")
        if not (state.acknowledged or leader.row.intent) and copies < (1 if self.rule["signals carry ids"] else 2):
            yield state.noted(leader, events=(*leader.row.events, "signal"))
        known = leader.saved if self.rule["a signal is acknowledged after its commit"] else leader.row
        if "signal" in known.events and not known.intent:
            yield state._replace(acknowledged=True)

    def lead(self, state, leader):
        row, saved = leader.row, leader.saved
        if row != saved:
            yield self.commit(state, leader)
        if not row.intent:
            if "timer" not in row.events and (leader.term == 0 or self.rule["a timer is a row"]):
                yield state.noted(leader, events=(*row.events, "timer"))
            if row.events and (leader.woken or self.rule["events after the last turn make a run runnable"]):
                yield state.noted(leader, intent=row.events[0])
        elif row.outcome is None:
            early = not self.rule["a child is dispatched after the commit of its intent"]
            if not leader.waiting and (saved.intent or early):
                yield self.dispatch(state, leader)
            for execution in state.executions:
                if execution.report is not None:
                    yield from self.hear(state._replace(executions=state.executions - {execution}), leader, execution)
        elif state.journal and leader.epoch:
            early = not self.rule["a journal is forgotten after the commit of the outcome"]
            if row == saved or early:
                yield state._replace(journal=None)

    def commit(self, state, leader):
        row = leader.row
        if leader.term != state.term and self.rule["a batch replaces the leader row by version"]:
            return state._replace(leaders=state.leaders - {leader})
        lost = state.mishap and row.outcome and row.outcome != state.writes
        if lost and self.rule["the commit of an outcome depends on the child's writes"]:
            return state.led(leader, row=leader.saved, waiting=False, inherited=True)
        return state.led(leader, saved=row)._replace(row=row, undone=state.row not in (leader.saved, row))

    def next_epoch(self, state, leader):
        term, number = max(leader.epoch or FIRST, (leader.term, 0))
        if state.journal and not self.rule["a deposed leader never outbids the epochs of its successor"]:
            term, number = max((term, number), state.journal.promised)
        return term, number + 1

    def dispatch(self, state, leader):
        again = leader.inherited and self.rule["only the leader that committed the intent uses the first epoch"]
        epoch = self.next_epoch(state, leader) if leader.epoch or again else FIRST
        execution = Execution(epoch, leader.term, leader.row.intent, fenced=epoch == FIRST)
        return state.led(leader, epoch=epoch, waiting=True)._replace(executions=state.executions | {execution})

    def execute(self, state, execution):
        def then(state, **changes):
            return state._replace(executions=state.executions | {execution._replace(**changes)})

        allowed, write = state.fence(execution.epoch), ((execution.term, execution.epoch),)
        if execution.fenced:
            yield then(state, report=())
        if not allowed:
            yield state
        elif not execution.fenced:  # a write in the journal is replayed
            yield then(allowed, fenced=True, report=state.journal.writes or None)
        elif state.journal.writes:  # the update id is known, so the storage says `ok` and changes nothing
            yield then(state, report=write)
        else:
            journal = state.journal._replace(writes=write)
            yield then(state._replace(journal=journal, writes=state.writes + write), report=write)

    def hear(self, state, leader, execution):
        """Take a worker's report. Workers follow the highest term that they know."""
        if execution.term > leader.term:
            return
        if execution.epoch < (leader.epoch or FIRST):
            yield state
        elif execution.term == leader.term or not self.rule["an adopted outcome is verified"]:
            yield state.noted(leader, outcome=execution.report)
        elif sealed := state.fence(epoch := self.next_epoch(state, leader)):
            outcome = execution.report if execution.report == state.journal.writes else None
            yield sealed.led(leader, epoch=epoch, waiting=False, row=leader.row._replace(outcome=outcome))

    def give_up(self, state, leader):
        """The child has failed, timed out or been cancelled."""
        epoch = self.next_epoch(state, leader)
        fenced = state.fence(epoch) if self.rule["a child is fenced before its failure is recorded"] else state
        if fenced:
            yield fenced.led(leader, epoch=epoch, row=leader.row._replace(outcome=state.writes))

    def breaks(self, *promises):
        """Return the first of these that is found in any reachable state, or None."""

        def among(judge):
            return lambda state: next((problem for problem in judge(state) if problem in promises), None)

        return explore(State(), self.steps, self.faults, among(violations), among(leftovers))


def violations(state):
    row = state.row
    if state.undone:
        yield "a committed batch is undone"
    if state.acknowledged and row.intent and "signal" not in row.events:
        yield "an acknowledged signal is lost"
    if len(set(row.events)) < len(row.events):
        yield "an event is delivered twice"
    if row.intent and any(each.argument != row.intent for each in state.executions):
        yield "a child runs without its intent"
    if len(state.writes) > 1 or row.outcome not in (None, state.writes):
        yield "the writes are not the recorded ones"


def leftovers(state):
    if state.row.outcome is None:
        yield "the run never ends"
    elif state.journal and state.journal.writes:
        yield "a journal is left behind"


def test_the_rules_are_sufficient():
    """In every interleaving the run ends, with exactly the recorded writes and every acknowledged signal."""
    assert Model().breaks(*RULES.values()) is None


@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_necessary(rule):
    """Without any one rule, some interleaving breaks the promise that the rule is there for."""
    assert Model(without=rule).breaks(RULES[rule])
