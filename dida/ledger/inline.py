"""Inline steps: calls that run where their flow is, and that leave only their two entries in its history.

While it is open, an inline step is an ordinary child whose job is stored inside one `InlineCall` row for each flow.
Whatever changes that job gives it a row of its own: a failure, a retry, a cancellation or a new leader. From then on
nothing about it is special, so only the undisturbed case is here.
"""

from __future__ import annotations

from dida.chains.records import Step
from dida.ledger.effects import Changed, Release
from dida.ledger.jobs import Jobs
from dida.ledger.rows import DEFAULT_QUEUE, DONE, QUEUED, RUNNING, InlineCall, Job
from dida.wire.flows import Event

MAX_OVERTAKING = 16
"""Only so many first commands of a flow may pass waiting runs of the same priority, or a loop would starve those."""


def can_start(jobs: Jobs, flow: Job, child: Job) -> bool:
    """Return True if a call is the flow's only one, and may have a slot of the default queue at once."""
    if child.queue != DEFAULT_QUEUE or child.queue_key or child.not_before or child.undo:
        return False
    return flow.id not in jobs.families.children and has_slot(jobs, flow, child, child.command)


def is_free(jobs: Jobs, flow: Job) -> bool:
    """Return True unless the default queue, the storage or a cancellation keeps a flow from any inline step."""
    queue = jobs.backlogs[DEFAULT_QUEUE].settings
    is_limited = queue.paused or queue.concurrency or queue.rate or queue.per_key
    return jobs.environment.upgraded and not (is_limited or jobs.halted or flow.cancelling)


def has_slot(jobs: Jobs, flow: Job, priority_of: Job, command: int) -> bool:
    """Return True if the flow's call with that number may have a slot of the default queue at once."""
    backlog = jobs.backlogs[DEFAULT_QUEUE]
    if not is_free(jobs, flow) or backlog.outranks(priority_of, or_equals=command >= MAX_OVERTAKING):
        return False
    return len(backlog.running) - (flow in backlog.running) < jobs.environment.room()


def start(jobs: Jobs, flow: Job, child: Job) -> None:
    """Record the intent to execute a step. It is launched once that is committed, like any other."""
    child.parent, child.code, child.traceparent = flow.id, flow.code, flow.traceparent
    child.number = jobs.number = jobs.number + 1
    child.phase, child.began = RUNNING, jobs.environment.wall()
    child.start = round(child.began, 3)
    jobs.table.hold(child, InlineCall(flow.id, child))
    jobs.table.effects.append(Changed(child, QUEUED))
    jobs.activate(child, inherited=False)


def finish(jobs: Jobs, child: Job, step: Step, result: Event, journalled: bool) -> None:
    """Record the success of a step that has no row of its own, and forget its job."""
    if journalled:
        jobs.table.effects.append(Release(child.child))
    jobs.labels.on_end(child)
    child.steps, child.phase, child.ended = (step,), DONE, jobs.environment.wall()
    jobs.table.remove_held(child)
    jobs.deactivate(child)
    jobs.families.remove(child)
    jobs.table.effects.append(Changed(child, DONE, inline=True))
    if step.warnings:
        jobs.warn(jobs.all[child.parent], step.warnings)
    jobs.flows.on_child_ended(jobs.all[child.parent], child, result)
