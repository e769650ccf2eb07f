"""The metrics of a scheduler's election, queues and schedules."""

from __future__ import annotations

from collections.abc import Iterator

from dida.base.metrics import Metric, counter, gauge
from dida.protocols.wire.durable import ListQueues
from dida.scheduler.core.demand import waiting_without_slot
from dida.scheduler.core.election import Election
from dida.scheduler.ledger.store.rows import FAILED


def ledger_metrics(election: Election) -> Iterator[Metric]:
    """Yield the metrics of leadership, queues and schedules, or nothing while leader election is not in use.

    A standby yields only the `leader` gauge.
    """
    if election.active:
        yield gauge("leader", "1 if this scheduler leads.", int(election.state.certain))
    if (ledger := election.state.ledger) is None:
        return
    queues = ledger.answer(ListQueues()).object["queues"]
    waiting = waiting_without_slot(ledger)
    for queue in queues:
        queue["queued"] += waiting[queue["name"]]
    for name, field_name, text in (
        ("queue_depth", "queued", "Queued runs, including delayed ones, and started runs that wait for a worker."),
        ("queue_running", "running", "Runs that hold a slot."),
        ("queue_oldest_wait_seconds", "oldest_wait", "Age of the oldest run that is due."),
        ("queue_scheduled", "scheduled", "Runs whose delay or backoff is not over."),
        ("queue_due", "due", "Runs that are due and are not executing."),
        ("queue_executing", "executing", "Runs that a worker is executing."),
        ("queue_late_seconds", "late", "The longest wait of a run that is due, with or without a slot."),
        ("queue_paused", "paused", "1 if the queue is paused."),
    ):
        yield Metric(name, text, [({"queue": queue["name"]}, float(queue[field_name])) for queue in queues])
    held = [({"queue": queue["name"]}, int("held_by" in queue)) for queue in queues]
    yield Metric("queue_held", "1 if a run holds the queue until its next attempt.", held)
    schedules = [({"schedule": each["name"]}, each) for each in ledger.schedules.listing()]
    skipped = [(labels, each["skipped"]) for labels, each in schedules]
    yield Metric("schedule_skipped_total", "Times that a schedule has skipped.", skipped, counter=True)
    failing = [(labels, int(each["last_outcome"] == FAILED and not each["paused"])) for labels, each in schedules]
    yield Metric("schedule_failing", "1 if the last outcome of an active schedule is a failure.", failing)
    blocked = [(labels, int(bool(each["problem"]))) for labels, each in schedules]
    yield Metric("schedule_blocked", "1 if a schedule cannot start runs.", blocked)
    yield counter("results_dropped_total", "Task results dropped before they expired.", ledger.results.dropped)
    yield gauge("flows_parked", "Flows that need a retry or a cancellation.", len(ledger.jobs.parked))
