"""Takes over the runs that workers report, and the steps that they have handed on without this scheduler."""

from __future__ import annotations

from msgspec.structs import replace

from dida.protocols.wire.chains import LATE_REPORT_WINDOW, Execute
from dida.protocols.wire.run_ids import computed
from dida.protocols.wire.runs import GOING_ON
from dida.scheduler.executions.execution_record import Carried, ExecutionRecord
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.reservations import UNRESERVED


def adopt(
    executions: Executions, request: Execute, now: float, ago: float = 0.0, late: float = 0.0
) -> ExecutionRecord | None:
    """Apply an `Execute` request that a worker has reported, and return its run. Take over the run if it is unknown.

    `ago` is how many seconds ago the reporting worker had the request. `late` is how many seconds ago any worker was
    last known to have the step. That worker may have died before this scheduler started.

    Return None if the run is not taken over, for one of these reasons:

    - The run started or ended on this scheduler, and has since been dropped.
    - The table of executions is full.
    - The request is for a step of a durable run, and that step is unknown or outdated.
    """
    id = request.meta.run
    kept = executions.get(id)
    if request.durable_step and (kept is None or request.epoch < kept.epoch):
        return None  # the ledger alone says which step executions exist
    if kept is not None and kept.unassigned:
        executions.discard_waiting(kept)
    elif kept is not None:
        _follow(executions, kept, request, executions.is_fresh(late, now), now)
        return kept
    elif request.began_in(executions.incarnation) or executions.ids.forgotten(id) or executions.full:
        return None

    executions.adopted += 1
    operators = [step.operator for step in request.chain]
    named = request.id
    if named and computed(request.id, request.input, operators, request.application) != id:
        named = ""
    then = now - ago
    began = then - max(0.0, (request.limit or executions.deadline) - request.left)
    fixed = request.flexible is False
    limit = request.limit if fixed else min(request.limit or executions.deadline, executions.deadline)
    run = ExecutionRecord(
        id=id,
        input=request.input,
        chain=list(request.chain),
        started=began,
        ends=max(now + LATE_REPORT_WINDOW, min(then + request.left, began + limit)),
        limit=limit,
        flexible=not fixed,
        current_since=now,
        since=dict(request.since),
        after=dict(request.meta.after),
        round=request.round,
        epoch=request.epoch,
        client_id=named,
        application=request.application,
        traceparent=request.meta.traceparent,
        incarnation=executions.incarnation if request.durable_step else request.life,
        durable_step=kept.durable_step if kept is not None else None,
        code=request.code,
        label=kept.label if kept is not None else UNRESERVED,
        build=kept.build if kept is not None else None,
        call=request.call,
        tags=kept.tags if kept is not None else request.tags,
        defaults=kept.defaults if kept is not None else {},
        last_retry=kept.last_retry if kept is not None else None,
        failures=kept.failures if kept is not None else 0,
        failed_attempts=kept.failed_attempts if kept is not None else (),
        adopted=True,
        start=kept.start if kept is not None else request.start,
        confirmed=dict.fromkeys(range(request.next), request.round),
        carried={request.next - 1: Carried.from_message(request)},
    )

    for step in run.chain[request.next :]:
        executions.policy.on_move(step.worker)
    executions.add(run)
    if not executions.is_fresh(late, now):
        executions.await_confirmation(run, request.next, now)
    return run


def _follow(executions: Executions, run: ExecutionRecord, request: Execute, in_hand: bool, now: float) -> None:
    """Update a known run from an `Execute` request that a worker has reported.

    The step may be on a worker that this scheduler did not choose. `in_hand` means that this worker certainly has the
    step.

    If the request is from a newer execution, older work from that step on is discarded. Unless `in_hand` is set, the
    worker must then confirm that it has the step. Otherwise the step is sent again.
    """
    step = request.assignment
    if run.state != GOING_ON or request.epoch < run.epoch or step.position >= len(run.chain):
        return

    newer = request.epoch > run.epoch
    run.epoch = request.epoch
    if in_hand and step.worker == run.chain[step.position].worker:
        executions.confirm_arrival(run, step.position)
    if request.round < run.round:
        return
    if newer:
        executions.reopen_from(run, step.position)
        if not in_hand:
            executions.await_confirmation(run, step.position, now)
        _confirm_earlier_steps(executions, run, request)
    elif run.adopted and request.round == run.round and run.current and run.current.position < step.position:
        _confirm_earlier_steps(
            executions, run, request
        )  # a report has told of this execution first, but not of what it had done
    if request.round > run.round or step.position in run.confirmed:
        return

    old = run.chain[step.position]
    later = step.attempt > old.attempt or (step.attempt == old.attempt and step.worker != old.worker)
    if later or (newer and step.worker != old.worker):
        executions.policy.on_confirm(old.worker)
        executions.policy.on_move(step.worker)
        run.chain[step.position] = replace(step, output="", records=())
        executions.note_change(run)
        run.why[step.position] = "by the route: the scheduler could not be reached"
        run.redispatch_reason = ""
        run.current_since = now
        if in_hand:
            executions.confirm_arrival(run, step.position)


def _confirm_earlier_steps(executions: Executions, run: ExecutionRecord, request: Execute) -> None:
    """Mark the steps before a request's current one as executed, since their own reports may never come."""
    for done in request.chain[: request.next]:
        if done.position not in run.confirmed:
            executions.confirm(run, done.position)
            run.chain[done.position] = done
    if request.next:
        run.carried[request.next - 1] = Carried.from_message(request)
    executions.note_change(run)
