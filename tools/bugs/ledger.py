"""Deliberate bugs in the ledger, each of which the simulator must find."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

from msgspec.structs import replace

from dida.functions import fences
from dida.protocols.wire import exemptions
from dida.scheduler.core.machine import SchedulerMachine
from dida.scheduler.executions.reservations import Reservations
from dida.scheduler.ledger import ledger as ledger_module
from dida.scheduler.ledger.declared.schedules import Schedules
from dida.scheduler.ledger.leading.leadership import Leadership
from dida.scheduler.ledger.leading.step_executions import StepExecutions
from dida.scheduler.ledger.ledger import Ledger
from dida.scheduler.ledger.life.cancellation import Cancellation
from dida.scheduler.ledger.life.jobs import Jobs
from dida.scheduler.ledger.life.retries import Retries
from dida.scheduler.ledger.queueing.key_rates import KeyRates
from dida.scheduler.ledger.queueing.labels import LabelledSteps
from dida.scheduler.ledger.queueing.lines import ArrivalLine, KeyOrder
from dida.scheduler.ledger.queueing.queues import Backlog
from dida.scheduler.ledger.queueing.rates import Starts
from dida.scheduler.ledger.queueing.rotation import Rotation
from dida.scheduler.ledger.steps import settlement
from dida.scheduler.ledger.steps.attempts import Attempts
from dida.scheduler.ledger.store.effects import Acknowledge, Launch, Release
from dida.scheduler.ledger.store.rows import CANCELLED, COMPENSATING, Postponed, Schedule
from dida.scheduler.ledger.workflows.compensations import Compensations
from dida.scheduler.ledger.workflows.history import History
from dida.storage.replication.records.executed import ReplyCache
from tools.bugs.deliberate import QUIET, Bug, around
from tools.bugs.transactions import BANK
from tools.sweeps.simulator.plan import OBSTACLES

FAILOVERS = BANK | {"tellers": "0", "durable": "30", "pause": "50"}
"""Schedulers and workers fail, and the storage hardly ever."""
LAGGING = FAILOVERS | {"replicas": "5", "gossip_delay": "0.3"}
SQL = FAILOVERS | {"durable": "1"}
"""There is little besides the SQL steps."""
BACKLOG = QUIET | {"replicas": "1", "durable": "50", "faults": "4", "pause": "50"}
"""Runs are waiting for their queue's rate when the leader restarts."""
TASKS = QUIET | {"replicas": "1", "durable": "1", "tasks": "60", "faults": "3", "pause": "50"}
"""Tasks in several queues compete for processes and labelled threads."""
PERIODIC = FAILOVERS | {"durable": "1", "periodic": "paused"}
_SENDING_IS_ORDINARY = ((exemptions, "PERIODIC_SENDER", "nothing"),)


def _unchecked(commit: Any, state: Leadership, *rest: Any, **changes: Any) -> Any:
    if state.ledger is not None:
        _, state._version = yield from state._read()
    return (yield from commit(state, *rest, **changes))


def _before_the_commit(kind: type, pause: Any, machine: SchedulerMachine) -> None:
    if term := machine.term:
        for effect in [each for each in term.ledger.table.effects if isinstance(each, kind)]:
            term.ledger.table.effects.remove(effect)
            term.on_commit(effect)
    pause(machine)


def _first_epoch(launch: Any, step_executions: StepExecutions, effect: Launch, workers: Any) -> Any:
    return launch(step_executions, replace(effect, inherited=False), workers)


def _ids_are_forgotten(forget: Any, cache: ReplyCache, name: str, ended: bool = True) -> None:
    forget(cache, name, ended)
    del cache._expired[name]


def _nothing_inherited(load: Any, jobs: Jobs) -> Any:
    yield from load(jobs)
    jobs.table.effects.clear()


def _after_loading(change: Any, load: Any, jobs: Jobs) -> Any:
    yield from load(jobs)
    for backlog in jobs.backlogs.values():
        change(backlog)


def _timers_are_lost(load: Any, jobs: Jobs) -> Any:
    yield from load(jobs)
    jobs.timers.clear()


def _waits_are_over(load: Any, jobs: Jobs) -> Any:
    for row in jobs.table[Postponed].values():
        row.until = 0.0
    yield from load(jobs)


def _journal_is_dropped(postpone: Any, jobs: Jobs, job: Any, wait: Postponed, epoch: int, updates: int) -> None:
    postpone(jobs, job, wait, epoch, 0)


def _cursor_begins_now(init: Any, schedules: Schedules, jobs: Jobs) -> None:
    init(schedules, jobs)
    for schedule in jobs.table[Schedule].values():
        while schedule.next and schedule.next < jobs.environment.wall():
            schedule.next += 1


def _newest_first(backlog: Backlog) -> None:
    for line in backlog._lines.values():
        if isinstance(line, ArrivalLine):
            line._entries = sorted((rank, -job.number, ticket, job) for rank, _, ticket, job in line)


def _keeps_its_position(remove: Any, key_order: KeyOrder, job: Any, has_started: bool) -> None:
    remove(key_order, job, False)


def _fewest_running_first(rotation: Rotation, backlogs: Any, room: int, now: float) -> Iterator[Any]:
    """The queue with the fewest running runs takes all that it can get, and a tie goes to the oldest queue."""
    for backlog in sorted(backlogs, key=lambda backlog: len(backlog.running)):
        backlog.wake(room, now)
        while job := backlog.next_to_start(room, now):
            backlog.start(now)
            yield job


def _keys_are_free(backlog: Any) -> None:
    inherited, is_full = set(backlog.started), backlog._is_full
    backlog._is_full = lambda key: is_full(key) and inherited.isdisjoint(backlog._holders.get(key, ()))


def _keys_are_lost(load: Any, jobs: Jobs) -> Any:
    yield from load(jobs)
    jobs.retention.runs.clear()


def _new_journal(retry: Any, retries: Retries, job: Any, fresh: bool) -> None:
    retry(retries, job, True)


def _from_the_start(retry: Any, retries: Retries, job: Any, fresh: bool) -> None:
    retry(retries, job, fresh)
    job.steps = ()


def _wake_ups_are_lost(load: Any, jobs: Jobs) -> Any:
    yield from load(jobs)
    jobs.flows.runnable.clear()


def _flow_timers_are_lost(launch: Any, jobs: Jobs, job: Any, inherited: bool = False) -> None:
    launch(jobs, job, inherited)
    if inherited and job.flow:
        jobs.timers.difference_update(jobs.flows._timers_of(job))


def _signal_without_id(send: Any, jobs: Jobs, job: Any, name: str, value: str, id: str, *rest: Any) -> Any:
    return send(jobs, job, name, value, str(jobs.environment.now()), *rest)


def _compensations_are_lost(load: Any, jobs: Jobs) -> Any:
    yield from load(jobs)
    jobs.compensations.pending.clear()


def _stays_pending(start: Any, compensations: Compensations, owner: Any, origin: str, *after: float) -> Any:
    row = compensations.pending[owner.id][origin][-1]
    due = start(compensations, owner, origin, *after)
    compensations._table.put(replace(row, id=f"{row.id}x"))
    return due


def _children_are_not_awaited(advance: Any, compensations: Compensations, job: Any) -> None:
    if job.phase == COMPENSATING and job.id not in compensations.pending:
        compensations._jobs.finish(job, job.outcome)
    advance(compensations, job)


def _loaded(change: Any) -> Any:
    return around(Jobs, "load", partial(_after_loading, change))


def _early(kind: type) -> Any:
    return around(SchedulerMachine, "on_pause", partial(_before_the_commit, kind))


LEDGER_BUGS = tuple(
    Bug(f"ledger: {name}", patches, plan)
    for name, patches, plan in (
        ("the leader row is not checked", around(Leadership, "_commit", _unchecked), FAILOVERS),
        ("acknowledged before the commit", _early(Acknowledge), FAILOVERS),
        ("dispatched before the commit", _early(Launch), FAILOVERS),
        ("forgotten before the commit", _early(Release), FAILOVERS),
        ("a successor uses the first epoch", around(StepExecutions, "launch", _first_epoch), FAILOVERS),
        ("outcomes do not depend on writes", ((Ledger, "depend", lambda *rest: None),), LAGGING),
        ("a forgotten id is accepted", around(ReplyCache, "forget", _ids_are_forgotten), FAILOVERS),
        ("open steps are not inherited", around(Jobs, "load", _nothing_inherited), FAILOVERS),
        ("delays are not inherited", around(Jobs, "load", _timers_are_lost), FAILOVERS),
        ("waits for a retry are not inherited", around(Jobs, "load", _waits_are_over), FAILOVERS),
        ("a postponed step takes a new journal", around(Jobs, "on_postponed", _journal_is_dropped), FAILOVERS),
        ("run ids are not inherited", around(Jobs, "load", _keys_are_lost), FAILOVERS),
        ("slots are not inherited", _loaded(lambda backlog: backlog.running.clear()), FAILOVERS),
        ("keys are not inherited", _loaded(_keys_are_free), FAILOVERS),
        ("the order is not inherited", _loaded(_newest_first), FAILOVERS),
        ("queues do not take turns", ((Rotation, "take", _fewest_running_first),), TASKS),
        ("a successor has a full bucket", _loaded(lambda backlog: backlog.starts.set("", 0.0)), BACKLOG),
        ("keys do not take turns", around(KeyOrder, "remove", _keeps_its_position), TASKS),
        ("the rates of keys are ignored", ((KeyRates, "is_used_up", lambda *rest: False),), TASKS),
        ("the rates of operators are ignored", ((LabelledSteps, "rate_of", lambda *rest: None),), TASKS),
        ("reservations are ignored", ((Reservations, "serves", lambda *rest: True),), TASKS | {"reserved": "yes"}),
        ("a successor forgets slow rates", ((Starts, "inherit", lambda *rest: None),), PERIODIC),
        *(
            (f"a {how} queue holds up periodic tasks", _SENDING_IS_ORDINARY, PERIODIC | {"periodic": how})
            for how in OBSTACLES
        ),
        ("a successor skips missed ticks", around(Schedules, "__init__", _cursor_begins_now), FAILOVERS),
        ("a retry takes a new journal", around(Retries, "retry", _new_journal), FAILOVERS),
        ("a retry repeats finished steps", around(Retries, "retry", _from_the_start), FAILOVERS),
        ("wake-ups are not inherited", around(Jobs, "load", _wake_ups_are_lost), FAILOVERS),
        ("timers of flows are not inherited", around(Jobs, "launch", _flow_timers_are_lost), FAILOVERS),
        ("signals have no ids", around(ledger_module, "send_signal", _signal_without_id), FAILOVERS),
        ("a restart drops unread signals", ((History, "carried_over", lambda history: []),), FAILOVERS),
        ("compensations are not inherited", around(Jobs, "load", _compensations_are_lost), FAILOVERS),
        ("a compensation stays owed", around(Compensations, "_start", _stays_pending), FAILOVERS),
        ("the loser of a race is not undone", ((Cancellation, "abandon", lambda *rest: None),), FAILOVERS),
        ("a decided step is not settled", ((Attempts, "has_decided", lambda *rest: False),), FAILOVERS),
        ("decisions are not kept", ((Attempts, "_decide", lambda _, job, it, room: (True, it.value)),), FAILOVERS),
        ("an SQL step is not settled", ((settlement, "is_in_doubt", lambda job: False),), SQL),
        ("a waiting SQL step is not settled", ((Jobs, "cancel_idle", lambda it, job: it.end(job, CANCELLED)),), SQL),
        ("an SQL fence stops nobody", ((fences.SqlAttempt, "check_fence", lambda *rest: None),), SQL),
        ("a retry cannot pass an SQL fence", ((fences, "is_below", lambda *ranks: True),), SQL),
        ("a cut SQL commit counts as a rollback", ((fences.SqlAttempt, "before_commit", lambda it: None),), SQL),
        ("a flow ends before its children", around(Compensations, "advance", _children_are_not_awaited), FAILOVERS),
    )
)
