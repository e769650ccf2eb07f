"""Chooses the workers for the steps of a run, and builds the request that a worker gets."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from dida.errors import SUPERSEDED, DidaError, Unavailable
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.messages import FIRST, Epoch
from dida.protocols.wire.records import Assignment, Meta, versions_after
from dida.protocols.wire.run_ids import computed
from dida.protocols.wire.runs import GOING_ON, CallInfo
from dida.scheduler.executions import epochs
from dida.scheduler.executions.execution_record import FOREVER, Carried, ExecutionRecord
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.fleet import Places
from dida.scheduler.executions.reservations import UNRESERVED, has_reserved_workers


def start_run(
    executions: Executions,
    input: str,
    operators: Sequence[str],
    after: Mapping[str, int],
    workers: Places,
    now: float,
    client_id: str = "",
    application: str = "",
    again: bool = False,
    traceparent: str = "",
    deadline: float | None = None,
    call: CallInfo | None = None,
    tags: Mapping[str, str] | None = None,
) -> ExecutionRecord:
    """Start a plain run, and assign each of its steps to one of the reachable `workers`.

    No known run may have this `client_id` (see `RunIds.known`). `again` means that another scheduler process may have
    started the same run before.
    """
    if executions.full:
        raise Unavailable(f"{executions.keep} runs are already running: try again later, or raise --keep-runs")
    if workers and not (workers := executions.catalog.with_label(UNRESERVED, workers)):
        raise Unavailable("every worker is reserved for its queues: give the run a queue, or start another worker")
    code = executions.catalog.declared.current
    if code and not (workers := executions.catalog.of(code).offering(workers)):
        raise Unavailable("no worker can execute deployed code yet: try again, or run dida deploy --clear")

    chain, why = _route(executions, operators, workers, code)
    executions.started += 1
    if client_id:
        id = computed(client_id, input, operators, application) + executions.ids.suffix
    else:
        id = f"r{executions.started}-{executions.incarnation}"
    run = ExecutionRecord(
        id=id,
        input=input,
        chain=chain,
        started=now,
        ends=now + (deadline or executions.deadline),
        limit=deadline or executions.deadline,
        flexible=deadline is None,
        current_since=now,
        since=dict(after),
        after=dict(after),
        why=why,
        client_id=client_id,
        application=application,
        traceparent=traceparent,
        incarnation=executions.incarnation,
        code=code,
        call=call,
        tags=tags or {},
    )
    if again:
        epochs.start_new_epoch(executions, run)
    run.sealed = not again
    executions.add(run)
    return run


def begin_again(executions: Executions, run: ExecutionRecord, workers: Places, now: float) -> None:
    """Assign workers to a run that has none, and start it as a new execution.

    The execution resumes from the progress that the storage has journalled. A durable run's step gets no new epoch
    (execution number) if no worker can have begun the step.
    """
    first = len(run.confirmed)
    workers = eligible(executions, run, workers)
    if run.build is not None:  # it is a durable step, so it has one operator
        workers = (
            executions.catalog.preferring(run.build, executions.catalog.able(run.chain[first].operator, workers))
            or workers
        )
    workers = _free_or_reserved_workers(executions, run, run.chain[first].operator, workers)
    run.chain[first:], run.why = _route(
        executions, [step.operator for step in run.chain[first:]], workers, run.code, first
    )
    run.started = run.current_since = now
    if run.flexible:
        run.limit, run.ends = executions.deadline, now + executions.deadline
    run.unassigned = False
    if run.durable_step and run.sealed:  # nobody can have begun it
        executions.note_change(run)
    else:
        epochs.start_new_epoch(executions, run)


def for_retry(
    executions: Executions, run: ExecutionRecord, workers: Places, may_wait: bool, now: float
) -> Places | None:
    """Return the best workers for retrying a failed durable step, or None if the retry should wait."""
    assert run.durable_step is not None
    operator = run.chain[0].operator
    able = executions.catalog.of(run.code).able(operator, eligible(executions, run, workers))
    able = executions.catalog.preferring(run.build, able) or able
    suspects = executions.retry_places.suspects(operator, able, now)
    is_free: Callable[[str], bool] = partial(_has_free_thread, executions)
    if executions.catalog.declared.spec(operator, run.code).is_pooled and executions.catalog.pool_shares(able):
        is_free = executions.pools.free(able, run).__contains__
    elif not any(map(is_free, suspects)):  # then it joins the line at another worker, which may never count as free
        may_wait = False
    return executions.retry_places.choose(run.durable_step.run, able, suspects, is_free, may_wait)


def _free_or_reserved_workers(executions: Executions, run: ExecutionRecord, operator: str, workers: Places) -> Places:
    """Narrow the choice of workers for a step, if the step's queue has reserved workers.

    Prefer the workers with a free thread, and then the reserved workers. A step stays where it is sent, so on a busy
    general worker it would wait behind the slow runs of other queues.

    This does not apply to a step that needs a pool process, which waits at the scheduler (`find_process`).
    """
    if not has_reserved_workers(run.label) or executions.catalog.declared.spec(operator, run.code).is_pooled:
        return workers
    able = executions.catalog.of(run.code).able(operator, workers)
    free = {id: place for id, place in able.items() if _has_free_thread(executions, id)}
    return (
        free
        or {id: place for id, place in able.items() if id in executions.catalog.offers.reservations.queues}
        or workers
    )


def _has_free_thread(executions: Executions, worker: str) -> bool:
    load = executions.policy.loads.get(worker)
    return load is not None and load.executing - executions.pools.taken_at(
        worker
    ) < executions.catalog.offers.threads.get(worker, 0)


def withdraw(executions: Executions, run: ExecutionRecord) -> None:
    """Unassign a durable run's step from its worker. The step then waits for a worker, as after a failover."""
    if not run.unassigned and (step := run.current) is not None:
        executions.policy.on_confirm(step.worker)
        run.chain[step.position] = Assignment(step.operator, step.position, "", "", 0)
        run.unassigned, run.sealed, run.redispatch_reason, run.queued = True, False, "", None
        run.ends = FOREVER if run.flexible else run.ends
        executions.doubts.pop(run.id, None)
        executions.note_change(run)


def eligible(executions: Executions, run: ExecutionRecord, workers: Places) -> Places:
    """Return the workers that may execute a run.

    They must serve the run's queue, have its label, and be new enough to understand its requests.
    """
    workers = executions.catalog.with_label(run.label, workers)
    return executions.catalog.of(run.code).offering(workers) if run.durable_step or run.code else workers


def can_begin(executions: Executions, run: ExecutionRecord, workers: Places) -> bool:
    """Return True if each remaining operator of a waiting run is known to be on an eligible worker."""
    operators = [step.operator for step in run.chain[len(run.confirmed) :]]
    return executions.catalog.of(run.code).all_found(operators, eligible(executions, run, workers))


def _route(
    executions: Executions, operators: Sequence[str], workers: Places, code: str, first: int = 0
) -> tuple[list[Assignment], dict[int, str]]:
    """Assign a worker to each step, numbering the steps from `first`.

    Return the assignments, and the reason for each choice by step position.
    """
    why = {}
    chain: list[Assignment] = []
    for position, operator in enumerate(operators, first):
        due = position == first
        able = executions.catalog.of(code).able(operator, workers) or workers
        worker = executions.policy.on_assign(able, due, chain[-1].worker if chain else "")
        why[position] = executions.policy.reason(worker, able, due)
        chain.append(Assignment(operator, position, worker, *workers[worker]))
    return chain, why


def choose_again(executions: Executions, run: ExecutionRecord, step: Assignment, workers: Places) -> Assignment | None:
    """Reconsider the planned worker of a step that is now due. Return the new assignment, or None if it stays."""
    able = executions.catalog.of(run.code).able(step.operator, eligible(executions, run, workers))
    worker = executions.policy.on_due(step.worker, able, run.chain[step.position - 1].worker)
    if worker == step.worker:
        return None
    host, port = workers[worker]
    new = run.chain[step.position] = replace(step, worker=worker, host=host, port=port)
    run.why[step.position] = f"{executions.policy.reason(worker, able)}; {step.worker} was planned"
    return new


def find_process(
    executions: Executions, run: ExecutionRecord, step: Assignment, workers: Places, now: float
) -> Assignment | None:
    """Find a free pool process for a step that is about to be sent, if the step needs one.

    Return the step's assignment, which may name another worker now. Return None if the step must wait. A default
    deadline does not run during that wait, just as when a step waits for a thread.
    """
    pools = executions.pools
    catalog = executions.catalog.of(run.code)
    able: Places = {}
    if executions.catalog.declared.spec(step.operator, run.code).is_pooled:
        able = catalog.able(step.operator, executions.catalog.with_label(run.label, workers))
        able = executions.catalog.preferring(run.build, able)
    if able and executions.catalog.pool_shares(able) and not pools.has_room(step.worker, able, run):
        free = pools.free(able, run)
        if not free:
            pools.hold(run, step)
            run.extend(run.limit, now)
            return None
        worker = max(free, key=free.__getitem__)
        executions.policy.on_confirm(step.worker)
        executions.policy.on_move(worker)
        run.why[step.position] = f"it had a free process; {step.worker} was planned"
        host, port = able[worker]
        step = run.chain[step.position] = replace(step, worker=worker, host=host, port=port)
    if pools.waiting.pop(run, None):
        run.queued = None
        run.current_since = now
    executions.note_change(run)
    return step


def reassign(
    executions: Executions,
    id: str,
    position: int,
    avoid: Collection[str],
    workers: Places,
    now: float,
    round: int = 0,
    epoch: Epoch | None = None,
    sure: bool = False,
) -> Assignment:
    """Move a step to another worker, if possible one that is not in `avoid`.

    If no reachable worker can execute the step, it stays with its old worker, which may come back. The run continues as
    a new execution, unless the caller is `sure` that no worker has begun the step.

    A worker that requests the move gives its execution's `epoch`. That worker may die or time out before it forwards
    the step. So it must confirm the handover (`Executions.await_confirmation`).

    Raises a `superseded` error if the run has ended or moved on, and Unavailable if no worker is reachable.
    """
    run = executions.reported(id)
    if epoch is not None and run.state == GOING_ON and round >= run.round:
        epochs.learn_epoch(executions, run, epoch, position)
    done = position >= len(run.chain) or position in run.confirmed
    if epoch is not None and run.continued_epochs.get(epoch) == position and position not in run.confirmed:
        epoch, sure = run.epoch, True  # the reply to the same question before did not arrive
    old_epoch = epoch is not None and epoch < run.epoch
    if run.state != GOING_ON or round < run.round or (round == run.round and done) or old_epoch:
        raise DidaError(SUPERSEDED, f"run {id} has ended or moved to another worker")
    if round > run.round:
        executions.go_back(run, position, round)

    old = run.chain[position]
    able = executions.catalog.of(run.code).able(old.operator, eligible(executions, run, workers))
    candidates = {worker: place for worker, place in able.items() if worker not in avoid} or able
    candidates = _free_or_reserved_workers(
        executions, run, old.operator, executions.catalog.preferring(run.build, candidates)
    )
    if workers and not candidates:
        candidates = {old.worker: (old.host, old.port)}
    worker = executions.policy.on_assign(candidates)
    counts = executions.policy.reason(worker, candidates)
    executions.policy.on_confirm(old.worker)

    host, port = candidates[worker]
    new = replace(old, worker=worker, host=host, port=port, attempt=old.attempt + 1)
    run.chain[position] = new
    run.why[position] = f"{counts}; not {', '.join(sorted(set(avoid)))[:200]}" if avoid else counts
    run.current_since = now
    executions.reassigned += 1
    executions.note_change(run)
    if epoch is not None:
        executions.await_confirmation(run, position, now)
    if not sure:
        continued = run.continued_epochs | {run.epoch: position} if epoch is not None else {}
        epochs.start_new_epoch(executions, run, position=position)
        run.continued_epochs = continued
    return new


def next_request(
    executions: Executions, run: ExecutionRecord, scheduler: str, storage: tuple[str, ...], view: int, now: float
) -> Execute:
    """Return the `Execute` request that continues a run from its current step.

    This starts a new epoch (execution number) if necessary. Reports from older executions are ignored from now on,
    because the new request may repeat their steps.
    """
    step = run.current
    assert step is not None
    run.continued_epochs = {}
    executions.confirm_arrival(run, step.position)
    if run.epoch > FIRST and run.epoch.by != executions.incarnation:  # who has begun that one may execute it still
        epochs.start_new_epoch(executions, run)
    return current_request(executions, run, scheduler, storage, view, now)


def current_request(
    executions: Executions, run: ExecutionRecord, scheduler: str, storage: tuple[str, ...], view: int, now: float
) -> Execute:
    """Return the request of the run's current step in its current execution. This changes nothing."""
    step = run.current
    assert step is not None
    attempt, failures = run.retry_at(step.position)
    chain = tuple(run.chain)
    if attempt > step.attempt:
        chain = (*chain[: step.position], replace(step, attempt=attempt), *chain[step.position + 1 :])
    before = chain[: step.position]
    after = before[-1].after if before else run.since
    carried = run.carried.get(step.position - 1, Carried())
    return Execute(
        meta=Meta(run.id, scheduler, storage, view, versions_after(before), dict(after), run.traceparent),
        input=run.input,
        next=step.position,
        size=len(chain),
        chain=chain,
        left=min(max(0.0, run.ends - now), run.limit),
        limit=run.limit,
        flexible=run.flexible,
        since=run.since,
        round=run.round,
        epoch=run.epoch,
        ask=run.epoch > FIRST,
        number=carried.number,
        bytes=carried.bytes,
        kept=carried.kept,
        known=carried.known,
        apart=run.isolate_at == step.position,
        life=run.incarnation,
        start=run.start,
        id=run.client_id,
        application=run.application,
        durable_step=run.durable_step,
        code=run.code,
        call=run.call,
        failures=failures,
        blobs=executions.catalog.blobs,
        tags=dict(run.tags),
    )
