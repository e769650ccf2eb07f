"""The metrics of a scheduler's election, queues and schedules."""

from __future__ import annotations

from collections.abc import Iterator

from dida.base.metrics import Metric, counter, gauge
from dida.protocols.wire.durable import ListQueues
from dida.scheduler.core.demand import waiting_without_slot
from dida.scheduler.core.election import Election
from dida.scheduler.ledger.declared.schedule_index import ScheduleIndex

OTHER_SCHEDULES = "(other)"
"""The label of the sum over the schedules that have none of their own. No schedule can have this name."""


class ScheduleMetrics:
    """The metrics of the schedules, which are built again only when a figure has changed."""

    def __init__(self) -> None:
        self._built_from: tuple[ScheduleIndex, int] | None = None
        self._metrics: list[Metric] = []

    def of(self, index: ScheduleIndex) -> list[Metric]:
        """Return the current metrics."""
        if self._built_from != (index, index.changes):
            self._built_from, self._metrics = (index, index.changes), list(_schedule_metrics(index))
        return self._metrics


def _schedule_metrics(index: ScheduleIndex) -> Iterator[Metric]:
    figures, others = index.figures()
    if others is not None:
        figures[OTHER_SCHEDULES] = others
    for name, field_name, text in (
        ("schedule_skipped_total", "skipped", "Times that a schedule has skipped."),
        ("schedule_failing", "failing", "1 if the last outcome of an active schedule is a failure."),
        ("schedule_blocked", "blocked", "1 if a schedule cannot start runs."),
    ):
        values = [({"schedule": schedule}, getattr(each, field_name)) for schedule, each in figures.items()]
        yield Metric(name, text, values, counter=field_name == "skipped", is_reused=True)


def ledger_metrics(election: Election, schedules: ScheduleMetrics) -> Iterator[Metric]:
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
    yield from schedules.of(ledger.schedules.index)
    yield counter("results_dropped_total", "Task results dropped before they expired.", ledger.results.dropped)
    yield gauge("flows_parked", "Flows that need a retry or a cancellation.", len(ledger.jobs.parked))
