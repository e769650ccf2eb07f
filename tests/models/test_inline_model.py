"""An exhaustive model of inline steps: one flow with two calls and a compensation, and one change of leader.

The flow registers a refund and calls a charge. Its second call takes the first thing that it sees afterwards: a signal,
or the charge's result with its time. A signal, a cancellation, the takeover and one mishap each come at any moment, or
never. In a mishap a step raises, a session is evicted, or a worker is given up for lost and may go on regardless. The
tests combine any three of the four, since all four together have almost a million states.

The model imports nothing from the product. A commit is one step, and so is a turn with its reply. The fence of a
deposed leader's batches, and the epochs of ordinary children, are in test_ledger_model.py.
"""

from itertools import combinations
from typing import NamedTuple

import pytest

from tests.models.explorer import explore

DIVERGES = "the history does not replay"
LATE = "a step runs after its compensation"
NEVER_ENDS = "the run never ends"

RULES = {
    "go follows the commit of the command": "a step runs without its intent",
    "go is withheld from a step that has ended meanwhile": LATE,
    "a leader with no recent commit does not say go": LATE,
    "a worker refuses go from a lower term": LATE,
    "the call is stored in the batch of its command": NEVER_ENDS,
    "the call is removed in the batch of its outcome": "a recorded step runs again",
    "a call beside an unfinished one is an ordinary child": NEVER_ENDS,
    "a result is recorded with the worker's time": DIVERGES,
    "commands are dropped if an event was recorded meanwhile": DIVERGES,
    "meanwhile begins at the session's last turn, not at go": DIVERGES,
    "commands are dropped if the session is another": DIVERGES,
    "a flow whose commands are dropped is replayed": NEVER_ENDS,
    "a result uses up a turn of the session": DIVERGES,
    "a step that raises becomes a child": NEVER_ENDS,
    "the step of a lost worker becomes a child": NEVER_ENDS,
    "the report of a lost worker is ignored": LATE,
    "a new leader turns the stored call into a child": NEVER_ENDS,
    "the child has the id of the step": LATE,
    "a new leader waits for the workers' reports": LATE,
    "a new leader adopts the steps that workers report": LATE,
    "compensation waits for an inline step": LATE,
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
    inline: Call | None = None
    """The flow's one row for an inline call."""
    children: frozenset = frozenset()
    refunded: bool = False

    @property
    def returned_or_cancelled(self):
        return "return" in self.commands or "cancelled" in self.commands

    @property
    def unfinished(self):
        return self.children | {self.inline} - {None}

    def has_result(self, call):
        return any(isinstance(event, Result) and event.call == call.id for event in self.events)

    def without(self, call):
        return self._replace(inline=None if self.inline == call else self.inline, children=self.children - {call})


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
    inherited: Call | None = None
    """An inline call of its predecessor that it has not made a child."""


class Execution(NamedTuple):
    call: Call
    term: int
    session: tuple | None = None
    """The id of the session that gets the result; None for an ordinary child."""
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
    """A go that the deposed leader has yet to send."""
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
        if not leader.informed:  # the worker is cut off from the new leader, and still follows the old one
            yield state.abandoned(leader.term - 1).led(informed=True)
        elif leader.waiting:
            lost = state.abandoned(leader.term).led(session=None)
            if leader.rows.inline is None or self.rule["the step of a lost worker becomes a child"]:
                lost = lost.led(rows=self.promote(leader.rows), waiting=frozenset())
            yield lost

    def promote(self, rows):
        """Turn the inline call, if there is one, into an ordinary child."""
        if rows.inline is None:
            return rows
        child = rows.inline if self.rule["the child has the id of the step"] else rows.inline._replace(id=-1)
        return rows._replace(inline=None, children=rows.children | {child})

    def take_over(self, state):
        """A report that is under way reaches the new leader, or is lost with the old one."""
        rows = self.promote(state.rows) if self.rule["a new leader turns the stored call into a child"] else state.rows
        belated = None if self.rule["a leader with no recent commit does not say go"] else self.go(state.leader)
        leader = Leader(1, rows, state.rows, informed=False, inherited=rows.inline)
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
        if go := self.go(leader):
            yield self.dispatch(state, go)
        if not leader.informed:
            reported = {each.call for each in state.executions if each.stage != "sent" and each.term < leader.term}
            adopted = reported & rows.children if self.rule["a new leader adopts the steps that workers report"] else ()
            yield state.led(informed=True, waiting=leader.waiting.union(adopted))._replace(followed=leader.term)
            if self.rule["a new leader waits for the workers' reports"]:
                return
        if "cancelled" in rows.commands:
            yield from self.compensate(state)
        else:
            for call in rows.children & leader.saved.children - leader.waiting:
                yield self.dispatch(state, Execution(call, leader.term))

    def commit(self, state):
        rows = stored = state.leader.rows
        if not self.rule["the call is stored in the batch of its command"]:
            stored = rows._replace(inline=None)
        if not self.rule["the call is removed in the batch of its outcome"]:
            stored = rows._replace(inline=rows.inline or state.rows.inline)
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
            if not isinstance(command, Call):
                continue
            if rows.unfinished and self.rule["a call beside an unfinished one is an ordinary child"]:
                rows = rows._replace(children=rows.children | {command})
            else:
                rows = rows._replace(inline=command)
        return state.led(rows=rows._replace(seen=len(rows.events)), session=Session(session, rows.events))

    def go(self, leader):
        """Return the execution that the leader may ask for now, if any. Only the leader that stored the call does."""
        rows = leader.rows
        call = (leader.saved if self.rule["go follows the commit of the command"] else rows).inline
        if call is None or call == leader.inherited or call in leader.waiting | rows.children or rows.has_result(call):
            return None
        if call != rows.inline and self.rule["go is withheld from a step that has ended meanwhile"]:
            return None
        position = None if self.rule["meanwhile begins at the session's last turn, not at go"] else len(rows.events)
        return Execution(call, leader.term, leader.session and leader.session.id, position=position)

    def dispatch(self, state, execution):
        state = state.executing(execution).led(waiting=state.leader.waiting | {execution.call})
        return state._replace(repeated=state.repeated or state.rows.has_result(execution.call))

    def compensate(self, state):
        """End the steps that are not in flight, and refund once no step is left."""
        rows = state.leader.rows
        for call in rows.unfinished - state.leader.waiting:
            yield state.led(rows=rows.without(call))
        awaited = rows.unfinished if self.rule["compensation waits for an inline step"] else rows.children
        if not (awaited or rows.refunded):
            yield state.noted(refunded=True)

    def advance(self, state, execution):
        state = state._replace(executions=state.executions - {execution})
        if execution.stage == "sent":
            refused = execution.term < state.followed and self.rule["a worker refuses go from a lower term"]
            yield state if refused else state.executing(execution._replace(stage="running"))
        elif execution.stage == "running":
            yield self.finish(state, execution._replace(stage="succeeded"))
        elif execution.lost and self.rule["the report of a lost worker is ignored"]:
            yield state
        else:
            yield from self.hear(state, execution)

    def finish(self, state, execution):
        """The worker gives the result to the session, if it still has that, and reports the next commands with it."""
        if (session := state.session(execution.session)) is None:
            return state.executing(execution)
        events = (*session.events, Result(execution.call.id, "worker"))
        report = execution._replace(position=execution.position or len(session.events), commands=flow(events))
        return state.holding(session._replace(events=events)).executing(report)

    def hear(self, state, report):
        leader, rows, call = state.leader, state.leader.rows, report.call
        answered = state.led(waiting=leader.waiting - {call})
        if call not in rows.unfinished:
            yield answered
        elif report.stage == "succeeded":
            yield from self.record(answered, report)
        elif call != rows.inline:
            yield answered
        else:
            yield answered.led(rows=self.promote(rows)) if self.rule["a step that raises becomes a child"] else state

    def record(self, state, report):
        """Record a result. Dropping its commands is always allowed, so a stricter test for taking them is safe too."""
        session, rows = state.leader.session, state.leader.rows
        stated = report.session and self.rule["a result is recorded with the worker's time"]
        events = (*rows.events, Result(report.call.id, "worker" if stated else "leader"))
        state = state.led(rows=rows.without(report.call)._replace(events=events))
        if report.commands is None or rows.returned_or_cancelled:
            yield state
            return
        dropped = state.led(session=None)
        yield dropped if self.rule["a flow whose commands are dropped is replayed"] else dropped.noted(seen=len(events))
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
    if not ("return" in state.rows.commands or state.rows.refunded) or state.rows.unfinished:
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
    """A worker that is given up for lost can still charge after the refund, as it can with an ordinary child."""
    assert Model(("cancel", "mishap")).breaks(LIMIT)
