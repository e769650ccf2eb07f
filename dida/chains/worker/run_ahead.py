"""Running ahead: a worker executes a flow's next atomic inline steps within its turn, and buffers their writes.

Nothing leaves the worker but the turn's reply, so there is nothing to fence or to resume. The leader commits the buffer
together with the flow's history (`dida.ledger.atomic`), or drops it. A step that does anything but succeed soon is left
out, and then runs like any other inline step.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from dida.chains.messages import Execute, Parent
from dida.chains.records import Assignment, KnownValue, Meta
from dida.chains.run_ids import call_id
from dida.chains.worker.effects import Outcome, Speculate, StepFailed, StepLost, StepTooSlow, TakeTurn, Work
from dida.chains.worker.state import WorkerState
from dida.chains.worker.write_buffer import WriteBuffer
from dida.errors import DidaError
from dida.wire.flows import INLINE, AtomicStep, AtomicSteps, Command, Event, Turn, Turned
from dida.wire.grammar import structure
from dida.wire.options import MAX_DEADLINE

MAX_STEPS = 16
MAX_SECONDS = 0.25
"""The limits of one turn."""
MAX_BYTES = 100_000
"""Of the reply to such a turn."""
SLOW_FOR = 30.0
"""Seconds for which an operator does not run ahead after it was too slow or too large for that."""
MAX_SLOW = 1000


def run_ahead(worker: WorkerState, turn: Turn, first: Turned, wall: Callable[[], float]) -> Work[Turned]:
    """Return the reply to a turn, whose flow has answered with `first`, with the steps that could run ahead."""
    assert turn.ahead is not None
    ends, number = worker.now() + MAX_SECONDS, turn.ahead.commands + len(first.commands) - 1
    meta = Meta("", "", after=dict(turn.ahead.after), traceparent=turn.ahead.traceparent)
    known: tuple[KnownValue, ...] = ()
    steps: list[AtomicStep] = []
    buffer, reply = WriteBuffer(bytes=sum(len(each.value) for each in first.commands[:-1])), first
    while len(steps) < MAX_STEPS and (call := _atomic_call(reply, alone=bool(steps))) and (now := worker.now()) < ends:
        if now < worker.slow.get(call.name, now) or buffer.bytes + len(call.value) > MAX_BYTES // 4:
            break
        run, start, trial = call_id(turn.run, turn.ahead.generation, number + len(steps)), wall(), buffer.copy()
        request = _request(worker, turn, call, replace(meta.copy(), run=f"{run}~0.0"), run, start, known)
        try:
            outcome: Outcome = yield Speculate(request, trial, ends - now)
        except StepTooSlow:
            if ends - now > MAX_SECONDS / 2:
                _set_aside(worker, call.name)
            break
        except (StepFailed, StepLost):
            break
        if outcome.stop or not trial.usable or trial.bytes + len(outcome.output) > MAX_BYTES // 2:
            if not steps:
                _set_aside(worker, call.name)
            break
        seconds = worker.now() - now
        worker.counts["executed"] += 1
        worker.took(call.name, "done", seconds)
        result = Event("result", round(start + seconds, 6), number + len(steps), outcome.output, INLINE)
        steps.append(AtomicStep(call, result, round(1000 * seconds, 3), outcome.warnings))
        buffer, meta, known = trial, request.meta, outcome.known
        buffer.bytes += len(outcome.output) + len(call.value)
        members = yield TakeTurn(
            replace(turn, number=turn.number + len(steps), events=(result,), input="", ahead=None, progress=None)
        )
        try:
            reply = structure(members, Turned)
        except DidaError:  # the session is gone
            return first
    if not steps:
        return first
    atomic = AtomicSteps(steps, buffer.checks, buffer.writes, meta.after, reply)
    whole = replace(first, commands=first.commands[:-1], more=True, atomic=atomic)
    return whole if _fits(whole, min(MAX_BYTES, worker.outcomes.max_line // 2)) else first


def _set_aside(worker: WorkerState, operator: str) -> None:
    worker.slow = dict(list(worker.slow.items())[-MAX_SLOW:]) | {operator: worker.now() + SLOW_FOR}


def _atomic_call(reply: Turned, alone: bool) -> Command | None:
    """Return the last command of a reply if it may run ahead. `alone`: only if the reply has nothing else."""
    if not reply.commands or reply.more or not reply.commands[-1].atomic:
        return None
    return (
        None
        if alone and (len(reply.commands) > 1 or reply.defaults or reply.warnings or reply.outputs)
        else reply.commands[-1]
    )


def _request(
    worker: WorkerState, turn: Turn, call: Command, meta: Meta, run: str, start: float, known: tuple[KnownValue, ...]
) -> Execute:
    """Return the request that the leader would send for a call."""
    return Execute(
        meta=meta,
        input=call.value,
        next=0,
        size=1,
        chain=(Assignment(call.name, 0, worker.id, "-", 1),),
        left=MAX_DEADLINE,
        flexible=True,
        known=known,
        start=round(start, 3),
        parent=Parent(
            run, 0, root=turn.root or turn.run, began=start, scheduled=turn.scheduled, live=True, caller=turn.run
        ),
        code=turn.code,
        call=call.call,
        blobs=turn.blobs,
    )


def _fits(reply: Turned, room: int) -> bool:
    try:
        return len(msgspec.json.encode(reply, enc_hook=str)) <= room
    except UnicodeError:
        return False
