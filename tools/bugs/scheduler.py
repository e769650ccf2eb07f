"""Deliberate bugs in the scheduler's machine, each of which the simulator must find."""

from __future__ import annotations

from typing import Any

from attrs import evolve
from msgspec.structs import replace

from dida.functions.flows.outputs import Outputs
from dida.protocols.wire.messages import Fenced
from dida.scheduler.core import verification
from dida.scheduler.core.dispatch import Dispatcher
from dida.scheduler.core.durable import Term
from dida.scheduler.core.live import LiveRequests
from dida.scheduler.core.plain import PlainRuns
from dida.scheduler.executions import adoption, endings
from dida.scheduler.ledger.belongings.streams import Streams
from dida.scheduler.ledger.ended.retention import Retention
from dida.scheduler.ledger.leading import leadership
from dida.scheduler.ledger.leading.leadership import Leadership
from dida.scheduler.ledger.replay.atomic import Proposal, Proposals
from dida.scheduler.ledger.replay.turns import Turns
from dida.scheduler.ledger.steps.attempts import Attempts
from dida.scheduler.ledger.steps.waiters import Waiters
from dida.scheduler.ledger.store.effects import Streamed
from dida.worker.core.reports import Outcomes
from dida.worker.core.write_buffer import WriteBuffer
from tools.bugs.deliberate import QUIET, Bug, around
from tools.bugs.ledger import FAILOVERS

PLAIN = FAILOVERS | {"durable": "0", "runs": "40"}
LONG = FAILOVERS | {"faults": "16", "durable": "60"}
"""Leaves time for a takeover after most faults."""


def _trusted(adopt: Any, *arguments: Any) -> Any:
    if run := adopt(*arguments):
        run.sealed = True
    return run


def _surely_not_begun(refused: Any, *arguments: Any) -> None:
    refused(*arguments[:-1], True)


def _taken_as_sent(refused: Any, dispatcher: Dispatcher, run: Any, *rest: Any) -> None:
    refused(dispatcher, run, *rest)
    run.redispatch_reason = ""


def _announced_at_once(plain: PlainRuns, run: Any, seconds: float = 0.0) -> None:
    endings.finalize(plain._executions, run)
    plain.on_ended(run)


def _unfenced(term: Any, run: Any) -> Any:
    """The journal is read correctly, but nothing is promised."""
    nodes = [node for cluster in term._context.workers.world.clusters for node in cluster.nodes.values()]
    found = [each for node in nodes if node.replica for each in node.replica.state.executed.updates_of(run.id, 0)]
    term.step_executions.on_fenced(
        run, run.epoch, [Fenced(updates=tuple({each.number: each for each in found}.values()))]
    )
    yield from ()


def _taken_regardless(turns: Turns, child: Any, step: Any, stop: bool, journalled: bool, sent: Any, reply: Any) -> None:
    """The commands count, although other events may have come first, and the leader dates the result itself."""
    turns._jobs.on_step(child, step, stop, journalled)
    if reply is not None:
        turns.in_flight[sent.run] = step.worker, sent
        turns.on_reply(sent, reply)


def _with_another_time(with_turn: Any, outcomes: Outcomes, ended: Any, fields: Any) -> Any:
    return with_turn(outcomes, ended, fields | {"time": fields["time"] + 0.001})


def _unchecked(request: Any, *arguments: Any) -> Any:
    return replace(request(*arguments), user_checks={})


def _taken_as_committed(settle: Any, proposals: Proposals, taken: Any, committed: Any) -> Any:
    return settle(proposals, taken, taken)


def _without_history(request: Any, row: Any, version: Any, writes: Any, steps: Any) -> Any:
    return request(row, version, writes, [evolve(each, rows={}) for each in steps])


def _blind_to_events(holds: Any, proposals: Proposals, it: Any) -> bool:
    return it.job in proposals._flows.sessions


def _forgets_writes(add: Any, buffer: WriteBuffer, checks: Any, writes: Any) -> None:
    buffer.writes = {} if writes else buffer.writes
    add(buffer, checks, writes)


def _shown_at_once(append: Any, streams: Streams, run: str, *rest: Any, **options: Any) -> None:
    append(streams, run, *rest, **options)
    streams.on_saved(Streamed(run, streams.last(run)))


def _stays_woken(remove: Any, waiters: Waiters, job: Any) -> None:
    if (line := waiters._line_of.get(job)) and line.woken is job:
        del waiters._line_of[job]
    remove(waiters, job)


def _counted_from_zero(emit: Any, attempts: Attempts, request: Any, has_room: bool) -> Any:
    if row := attempts._latest.get(request.run.partition("~")[0]):
        row.count = min(row.count, request.first)
    return emit(attempts, request, has_room)


def _any_attempt(admit: Any, attempts: Attempts, request: Any) -> Any:
    job = attempts._jobs.all.get(request.run.partition("~")[0])
    row = job and attempts._latest.get(job.id)
    return admit(attempts, request) or (row and (job, row))


def _under_a_new_id(ask: Any, live: LiveRequests, request: Any) -> Any:
    return ask(live, replace(request, id=""))


def _only_once_read(on_version: Any, waiters: Waiters, key: str, version: Any) -> None:
    if key not in waiters._versions:
        on_version(waiters, key, version)


ATOMIC = FAILOVERS | {"tellers": "1"}
QUICK_COMMITS = QUIET | {"replicas": "1", "durable": "15", "faults": "2"}
"""Flows spend little time on commits, so more cancellations arrive while they run ahead."""
SCHEDULER_BUGS = tuple(
    Bug(f"scheduler: {name}", patches, plan)
    for name, patches, plan in (
        ("an adopted outcome is not verified", around(adoption, "adopt", _trusted), LONG),
        ("every outcome is borne out", ((verification, "borne_out", lambda *rest: True),), PLAIN),
        ("a timed-out step was never begun", around(Dispatcher, "_refused", _surely_not_begun), PLAIN),
        ("a refused step counts as sent", around(Dispatcher, "_refused", _taken_as_sent), PLAIN),
        ("a failed step is not fenced", ((Term, "_fence", _unfenced),), FAILOVERS),
        (
            "a deposed leader outbids the next",
            ((Leadership, "certain", property(lambda it: bool(it.ledger))),),
            LONG,
        ),
        ("a turn that travels always counts", ((Turns, "on_step", _taken_regardless),), FAILOVERS),
        ("a report has another time than its flow saw", around(Outcomes, "with_turn", _with_another_time), FAILOVERS),
        ("atomic steps are not checked", around(leadership, "_request", _unchecked), ATOMIC),
        ("atomic steps commit without their history", around(leadership, "_request", _without_history), ATOMIC),
        ("refused atomic steps count", around(Proposals, "settle", _taken_as_committed), ATOMIC),
        ("flows on one key share a batch", ((Proposal, "conflicts", lambda *rest: False),), ATOMIC),
        ("atomic steps ignore later events", around(Proposals, "_holds", _blind_to_events), QUICK_COMMITS),
        (
            "an atomic step hides its predecessor",
            (*around(WriteBuffer, "add", _forgets_writes), (Proposal, "note_versions", lambda *rest: None)),
            ATOMIC,
        ),
        ("live: readers see uncommitted items", around(Streams, "append", _shown_at_once), FAILOVERS),
        ("live: a repeated emit counts twice", around(Attempts, "emit", _counted_from_zero), FAILOVERS),
        ("live: no item is superseded", ((Attempts, "_supersede", lambda *rest: None),), FAILOVERS),
        ("live: an older attempt may emit", around(Attempts, "_admit", _any_attempt), LONG),
        ("live: a replay emits again", ((Outputs, "begin", lambda *rest: None),), FAILOVERS),
        ("live: a repeated request counts twice", around(LiveRequests, "ask", _under_a_new_id), FAILOVERS),
        ("live: a debounced id is forgotten", ((Retention, "add_key", lambda *rest: None),), FAILOVERS),
        ("live: a waiter's record is read once", around(Waiters, "on_version", _only_once_read), FAILOVERS),
        ("live: a woken step holds its line", around(Waiters, "remove", _stays_woken), FAILOVERS),
        ("a cancellation is not fenced", ((PlainRuns, "settle", _announced_at_once),), PLAIN),
        ("a standby keeps its plain runs", ((PlainRuns, "hand_over", lambda *rest: None),), LONG),
    )
)
