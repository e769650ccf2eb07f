"""An exhaustive model of turns that travel with calls: a flow with two calls and a compensation, and a new leader.

The flow registers a refund and calls a charge. Its second call takes the first thing that it sees afterwards: a signal,
or the charge's result with its time. A signal, a cancellation, the takeover and one mishap each come at any moment, or
never. In a mishap a step fails, perhaps after its runner has given the flow a result, a turn is too slow for the
report, a session is evicted, or a worker is given up for lost and may go on regardless. The tests combine any three of
the four, since all four together have too many states.

The model imports nothing from the product. A commit is one step, and so is a turn with its reply. The fence of a
deposed leader's batches, and the epochs of calls, are in test_ledger_model.py.
"""

from itertools import combinations
from typing import NamedTuple

import pytest

from tests.models.explorer import explore

pytestmark = pytest.mark.release

DIVERGES = "the history does not replay"
LATE = "a step runs after its compensation"
NEVER_ENDS = "the run never ends"

RULES = {
    "a call is launched after the commit of its command": "a step runs without its intent",
    "a leader with no recent commit launches nothing": LATE,
    "a worker refuses a launch from a lower term": LATE,
    "the call ends in the batch of its result": "a recorded step runs again",
    "a result is recorded with the time that the flow saw": DIVERGES,
    "commands are dropped if an event was recorded meanwhile": DIVERGES,
    "commands are dropped if the session is another": DIVERGES,
    "a flow whose commands are dropped gets a turn": NEVER_ENDS,
    "a result uses up a turn of the session": DIVERGES,
    "the report of a lost worker is ignored": LATE,
    "a new leader waits for the workers' reports": LATE,
    "a new leader adopts the steps that workers report": LATE,
    "compensation waits for an open call": LATE,
}
"""Each with a promise that is broken without it."""

LIMIT = "a lost worker runs a step after its compensation"

SCENARIOS = list(combinations(("cancel", "takeover", "mishap", "signal"), 3))


class Call(NamedTuple):
    id: int
    argument: object = None


class Result(NamedTuple):
    call: int
    time: str = "leader"
    """Whose clock was read."""


def flow(events):
    """Return all commands that the flow's code issues when it sees these events."""
    commands, results = (), 0
    for event in events:
        results += isinstance(event, Result)
        if event == "cancel":
            return (*commands, "cancelled")
        if results == 2:
            return (*commands, "return")
        if len(commands) < 2:
            commands += (Call(len(commands), event),)
    return commands


class Rows(NamedTuple):
    events: tuple = ("start",)
    commands: tuple = ()
    seen: int = 0
    """The number of events that the commands answer."""
    children: frozenset = frozenset()
    refunded: bool = False

    @property
    def returned_or_cancelled(self):
        return "return" in self.commands or "cancelled" in self.commands

    def has_result(self, call):
        return any(isinstance(event, Result) and event.call == call.id for event in self.events)

    def without(self, call):
        return self._replace(children=self.children - {call})


class Session(NamedTuple):
    id: tuple
    """The term, and the length of the history when the replay began."""
    events: tuple


class Leader(NamedTuple):
    term: int = 0
    rows: Rows = Rows()
    saved: Rows = Rows()
    session: Session | None = None
    """As the leader believes it to be."""
    waiting: frozenset = frozenset()
    """The calls that it knows to be in flight."""
    informed: bool = True
    """The workers have reported, or have had the time to."""


class Execution(NamedTuple):
    call: Call
    term: int
    session: tuple | None = None
    """The id of the session that gets the result; None if no turn is attached."""
    stage: str = "sent"
    """Then "running", and "succeeded" or "raised" while its report is under way."""
    position: int | None = None
    """The number of events that came before the result."""
    commands: tuple | None = None
    lost: bool = False


class State(NamedTuple):
    leader: Leader = Leader()
    rows: Rows = Rows()
    """In the store."""
    sessions: frozenset = frozenset()
    followed: int = 0
    """The highest term that the first leader's worker knows."""
    executions: frozenset = frozenset()
    belated: Execution | None = None
    """A launch that the deposed leader has yet to send."""
    repeated: bool = False
    mishap: bool = False

    def led(self, **changes):
        return self._replace(leader=self.leader._replace(**changes))

    def noted(self, **changes):
        return self.led(rows=self.leader.rows._replace(**changes))

    def holding(self, session):
        """The workers keep one session for each term, which is the worst case."""
        others = frozenset(each for each in self.sessions if each.id[0] != session.id[0])
        return self._replace(sessions=others | {session})

    def session(self, id):
        return next((each for each in self.sessions if each.id == id), None)

    def pruned(self):
        """Forget the sessions that nothing will ask for, which keeps the states few."""
        wanted = {each.session for each in self.executions if each.stage in ("sent", "running")}
        wanted |= {self.leader.session and self.leader.session.id}
        return self._replace(sessions=frozenset(each for each in self.sessions if each.id in wanted))

    def executing(self, execution):
        return self._replace(executions=self.executions | {execution})

    def abandoned(self, term):
        """Give up on the executions of that term and of earlier ones."""
        executions = frozenset(each._replace(lost=each.term <= term) for each in self.executions)
        return self._replace(executions=executions, mishap=True)


class Model:
    def __init__(self, upsets, without=None):
        self.upsets = upsets
        self.rule = {rule: rule != without for rule in RULES}

    def steps(self, state):
        """Yield what must happen. A lost worker may have crashed, so nothing that it does is among it."""
        yield from self.lead(state)
        for execution in state.executions:
            if not execution.lost:
                yield from self.advance(state, execution)

    def faults(self, state):
        """Yield what may happen."""
        leader, rows = state.leader, state.leader.rows
        for event in ("signal", "cancel"):
            if event in self.upsets and event not in rows.events and not rows.returned_or_cancelled:
                yield state.noted(events=(*rows.events, event))
        if "takeover" in self.upsets and leader.term == 0:
            yield from self.take_over(state)
        if state.belated:
            yield state.executing(state.belated)._replace(belated=None)
        for execution in state.executions:
            if execution.lost:
                yield from self.advance(state, execution)
        if "mishap" in self.upsets and not state.mishap:
            yield from self.mishaps(state)

    def mishaps(self, state):
        leader = state.leader
        if state.sessions:
            yield state._replace(sessions=frozenset(), mishap=True)
        for execution in state.executions:
            if execution.stage == "running":
                rest = state._replace(executions=state.executions - {execution}, mishap=True)
                yield rest.executing(execution._replace(stage="raised"))
            if execution.commands is not None:
                rest = state._replace(executions=state.executions - {execution}, mishap=True)
                for stage in ("succeeded", "raised"):
                    yield rest.executing(execution._replace(stage=stage, commands=None))
        if not leader.informed:  # the worker is cut off from the new leader, and still follows the old one
            yield state.abandoned(leader.term - 1).led(informed=True)
        elif leader.waiting:
            yield state.abandoned(leader.term).led(session=None, waiting=frozenset())

    def take_over(self, state):
        """A report that is under way reaches the new leader, or is lost with the old one."""
        may_launch = not self.rule["a leader with no recent commit launches nothing"]
        belated = next(self.launches(state.leader), None) if may_launch else None
        leader = Leader(1, state.rows, state.rows, informed=False)
        state = state._replace(leader=leader, belated=belated)
        for stages in (("sent", "running"), ("sent", "running", "succeeded", "raised")):
            executions = frozenset(each for each in state.executions if each.stage in stages and not each.lost)
            yield state._replace(executions=executions)

    def lead(self, state):
        leader, rows = state.leader, state.leader.rows
        if rows != leader.saved:
            yield self.commit(state)
        if rows.seen < len(rows.events) and not rows.returned_or_cancelled:
            yield self.turn(state)
        if not leader.informed:
            reported = {each.call for each in state.executions if each.stage != "sent" and each.term < leader.term}
            adopted = reported & rows.children if self.rule["a new leader adopts the steps that workers report"] else ()
            yield state.led(informed=True, waiting=leader.waiting.union(adopted))._replace(followed=leader.term)
            if self.rule["a new leader waits for the workers' reports"]:
                return
        if "cancelled" in rows.commands:
            yield from self.compensate(state)
        else:
            for execution in self.launches(leader):
                yield self.dispatch(state, execution)

    def commit(self, state):
        rows = stored = state.leader.rows
        if not self.rule["the call ends in the batch of its result"]:
            stored = rows._replace(children=rows.children | state.rows.children)
        return state.led(saved=rows)._replace(rows=stored)

    def turn(self, state):
        """Send the new events to the session, or all of them to a new one. A turn does not wait for a commit."""
        leader, events = state.leader, state.leader.rows.events
        if leader.session is None:
            held = Session((leader.term, len(events)), events)
        else:
            held, sent = state.session(leader.session.id), len(leader.session.events)
            if held is None or (len(held.events) != sent and self.rule["a result uses up a turn of the session"]):
                return state.led(session=None)
            held = held._replace(events=held.events + events[sent:])
        return self.take(state.holding(held), held.id, flow(held.events))

    def take(self, state, session, commands):
        """Carry out the commands that are not in the history yet."""
        rows = state.leader.rows
        for command in commands[len(rows.commands) :]:
            rows = rows._replace(commands=(*rows.commands, command))
            if isinstance(command, Call):
                rows = rows._replace(children=rows.children | {command})
        return state.led(rows=rows._replace(seen=len(rows.events)), session=Session(session, rows.events))

    def launches(self, leader):
        """Yield the executions that the leader may ask for now. A sole call may have its turn attached, or not."""
        rows, session = leader.rows, leader.session
        stored = leader.saved if self.rule["a call is launched after the commit of its command"] else rows
        for call in rows.children & stored.children - leader.waiting:
            yield Execution(call, leader.term)
            if session and session.events == rows.events and len(rows.children) == 1:
                yield Execution(call, leader.term, session.id, position=len(rows.events))

    def dispatch(self, state, execution):
        state = state.executing(execution).led(waiting=state.leader.waiting | {execution.call})
        return state._replace(repeated=state.repeated or state.rows.has_result(execution.call))

    def compensate(self, state):
        """End the steps that are not in flight, and refund once no step is left."""
        rows = state.leader.rows
        for call in rows.children - state.leader.waiting:
            yield state.led(rows=rows.without(call))
        awaited = rows.children if self.rule["compensation waits for an open call"] else ()
        if not (awaited or rows.refunded):
            yield state.noted(refunded=True)

    def advance(self, state, execution):
        state = state._replace(executions=state.executions - {execution})
        if execution.stage == "sent":
            refused = execution.term < state.followed and self.rule["a worker refuses a launch from a lower term"]
            yield state if refused else state.executing(execution._replace(stage="running"))
        elif execution.stage == "running":
            yield self.finish(state, execution._replace(stage="succeeded"))
        elif execution.lost and self.rule["the report of a lost worker is ignored"]:
            yield state
        else:
            yield from self.hear(state, execution)

    def finish(self, state, execution):
        """The worker gives the result to the session, if it still has that, and reports the next commands with it."""
        session = state.session(execution.session)
        if session is None or len(session.events) != execution.position:
            return state.executing(execution)
        events = (*session.events, Result(execution.call.id, "worker"))
        report = execution._replace(commands=flow(events))
        return state.holding(session._replace(events=events)).executing(report)

    def hear(self, state, report):
        leader, rows, call = state.leader, state.leader.rows, report.call
        answered = state.led(waiting=leader.waiting - {call})
        if call not in rows.children:
            yield answered
        elif report.stage == "succeeded":
            yield from self.record(answered, report)
        else:
            yield answered

    def record(self, state, report):
        """Record a result. Dropping its commands is always allowed, so a stricter test for taking them is safe too."""
        session, rows = state.leader.session, state.leader.rows
        stated = report.commands and self.rule["a result is recorded with the time that the flow saw"]
        events = (*rows.events, Result(report.call.id, "worker" if stated else "leader"))
        state = state.led(rows=rows.without(report.call)._replace(events=events))
        if report.commands is None or rows.returned_or_cancelled:
            yield state
            return
        yield state if self.rule["a flow whose commands are dropped gets a turn"] else state.noted(seen=len(events))
        quiet = report.position == len(rows.events)
        same = session is not None and session.id == report.session
        if (quiet or not self.rule["commands are dropped if an event was recorded meanwhile"]) and (
            same or not self.rule["commands are dropped if the session is another"]
        ):
            yield self.take(state, report.session, report.commands)

    def breaks(self, *promises):
        """Return the first of these that is found in any reachable state, or None."""

        def among(judge):
            return lambda state: next((problem for problem in judge(state) if problem in promises), None)

        def pruned(moves):
            return lambda state: map(State.pruned, moves(state))

        return explore(State(), pruned(self.steps), pruned(self.faults), among(violations), among(leftovers))


def violations(state):
    rows = state.rows
    if rows.commands != flow(rows.events[: rows.seen]):
        yield DIVERGES
    if state.repeated:
        yield "a recorded step runs again"
    for execution in state.executions:
        if execution.stage == "running" and execution.call not in rows.commands:
            yield "a step runs without its intent"
        if execution.stage == "running" and rows.refunded:
            yield LIMIT if execution.lost else LATE


def leftovers(state):
    if not ("return" in state.rows.commands or state.rows.refunded) or state.rows.children:
        yield NEVER_ENDS


@pytest.mark.parametrize("upsets", SCENARIOS, ids=", ".join)
def test_the_rules_are_sufficient(upsets):
    """In every interleaving the run ends, its history replays, and its steps run between their intent and refund."""
    assert Model(upsets).breaks(*RULES.values()) is None


@pytest.mark.parametrize("rule", RULES)
def test_every_rule_is_necessary(rule):
    """Without any one rule, some interleaving breaks the promise that the rule is there for."""
    assert any(Model(upsets, without=rule).breaks(RULES[rule]) for upsets in SCENARIOS)


def test_compensation_cannot_wait_for_a_lost_worker():
    """A worker that is given up for lost can still charge after the refund."""
    assert Model(("cancel", "mishap")).breaks(LIMIT)
