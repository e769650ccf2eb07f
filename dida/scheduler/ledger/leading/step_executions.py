"""Executes a step of a durable run (job) as a one-step run in the scheduler's table, called a *step execution*.

So a step has all that a plain run has: the choice of workers, re-execution, adoption by the next leader, and a journal.
An execution that fails is fenced before that is recorded: it may still be running, or may have committed after all.

A step that is a flow is executed by `dida.scheduler.ledger.replay.turns` instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from msgspec.structs import asdict, replace

from dida.base.conflicts import is_conflict
from dida.base.failure_kinds import FailureKind
from dida.errors import DidaError
from dida.protocols.wire.chains import DurableStep, Postponement, RunContext
from dida.protocols.wire.failed_attempts import joined
from dida.protocols.wire.flows import Turned
from dida.protocols.wire.grammar import structure
from dida.protocols.wire.journal import outcome_of
from dida.protocols.wire.live import FORMAT_9, NEW_RULES, needs_format_9
from dida.protocols.wire.messages import DURABLE_TTL, FIRST, Epoch, Fenced
from dida.protocols.wire.options import options_for_task
from dida.protocols.wire.reasons import WaitKind
from dida.protocols.wire.records import Assignment, Step
from dida.protocols.wire.runs import GOING_ON, CallInfo
from dida.scheduler.executions import endings, placement
from dida.scheduler.executions.execution_record import FOREVER, ExecutionRecord
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.failure import Failure
from dida.scheduler.executions.fleet import Places
from dida.scheduler.executions.reservations import users_labels
from dida.scheduler.executions.retry_places import MAX_WAIT_SECONDS
from dida.scheduler.ledger.ledger import Ledger
from dida.scheduler.ledger.queue_load import is_waiting
from dida.scheduler.ledger.steps.step_times import StepTimes
from dida.scheduler.ledger.store.effects import Acknowledge, Launch
from dida.scheduler.ledger.store.rows import DONE, ENDED, RUNNING, Job, Postponed

UNKNOWN_OPERATOR_SECONDS = 3.0
"""Seconds after which a flow's call fails if no worker has ever listed its operator."""
MAX_LOCAL_RETRIES = 4
"""The most short backoffs for which a step keeps its slot, unless its queue has a `concurrency` of its own.

A `backoff` of 0.1 s doubles to more than a second after just as many.
"""
WITH_ITS_FLOW = "it has the flow"
FRESH_HINT = ": dida retry --fresh runs the step from the start, and repeats its changes"
JOURNAL_EXPIRES = ", but a step that has changed records cannot wait for seven days or more: use flow.sleep"


class StepExecutions:
    """Launches the steps of durable runs as one-step runs (step executions), and records their outcomes.

    An instance serves the ledger of one leader's term.
    """

    def __init__(self, ledger: Ledger, executions: Executions) -> None:
        self._ledger = ledger
        self._executions = executions
        self._builds = ledger.jobs.flows.builds
        self.times = StepTimes()
        self.lender_of: Callable[[str], ExecutionRecord | None] = lambda id: None
        """A hook that returns the waiting step whose slot a run has borrowed, or None."""
        self._has_paced = False
        """True once any step has been subject to the rate limit of its queue key or its operator."""
        self.waiting_retries: dict[ExecutionRecord, float] = {}
        """The retries that wait to avoid a suspect worker (`dida.scheduler.executions.retry_places`), oldest first.

        Each has the time until which it may wait.
        """

    def launch(self, launch: Launch, workers: Places) -> ExecutionRecord:
        """Create the execution of a job's step, and give it a worker if possible.

        The caller must send the run to its worker now, unless the run is `unassigned`. That happens, for example, if no
        worker can take it, or the workers have not reported yet.
        """
        job, ledger, now = launch.job, self._ledger, self._ledger.environment.now()
        deadline = None if job.settling else job.deadline
        left = FOREVER if deadline is None else job.began + deadline - ledger.environment.wall()
        label = ledger.jobs.labels.of_queue(job)
        workers = self._executions.catalog.with_label(label, workers)
        holder = self._worker_of_flow(job, workers) if job.parent and not launch.inherited else ""
        lender = self.lender_of(job.id)
        wait = ledger.jobs.postponed.latest(job)
        first_epoch = job.epoch + 1 if job.epoch else FIRST.number
        input, previous, call = job.input, job.steps[-1].output if job.steps else "", job.call
        previous_shape = job.steps[-1].shape if job.steps else ""
        if wait and wait.input is not None:
            input, previous = (input, wait.input) if job.steps else (wait.input, "")
            call = call and replace(call, form="", shape="")
            previous_shape = ""
        if job.settling:
            call = replace(call or CallInfo(), ending=job.settling)
        backlog = ledger.jobs.backlogs[job.queue]
        is_paced = bool(backlog.own_rates(job))
        self._has_paced |= is_paced
        context = RunContext(
            scheduled=ledger.jobs.families.scheduled_at(job),
            is_backfill=job.is_backfill,
            caller=job.parent,
            rules=job.rules,
            options=options_for_task(job.option),
        )
        run = ExecutionRecord(
            id=launch.execution_id,
            input=input,
            chain=[Assignment(job.operator, 0, "", "", 0)],
            started=now,
            ends=now + left,
            limit=deadline or 0.0,
            flexible=deadline is None,
            since=dict(ledger.after),
            after={},
            traceparent=job.traceparent,
            start=job.start,
            incarnation=self._executions.incarnation,
            unassigned=True,
            code=job.code or "",
            label=label,
            build=self._builds.preferred(job),
            call=call,
            defaults={0: job.defaults} if job.defaults else {},
            last_retry=(0, job.attempts[0], wait.error if wait else "") if job.attempts[0] else None,
            failures=job.attempts[1],
            epoch=Epoch(job.epoch) if job.epoch else FIRST,
            sealed=not (launch.inherited or job.epoch),
            durable_step=DurableStep(
                run=job.id,
                position=len(job.steps),
                previous=previous,
                previous_shape=previous_shape,
                term=ledger.term,
                root=ledger.jobs.families.root(job) if job.parent else "",
                began=job.began,
                limited=is_paced or bool(backlog.settings.rate),
                updates=job.updates,
                turn=ledger.turns.following(job) if holder else None,
                admitted=first_epoch if wait and not launch.inherited else None,
                runners_lost=wait.runners_lost if wait else 0,
                queue=job.queue,
                paced=is_paced,
                held_keys=ledger.jobs.lines.held_keys(job),
                reserved_keys=ledger.jobs.lines.reserved_keys(),
                claim_seconds=ledger.jobs.lines.claim_seconds(job) if job in ledger.jobs.lines.woken else 0.0,
                lender=lender.id if lender else "",
                retry_id=job.retry_id,
                local_retries=0 if backlog.settings.concurrency else MAX_LOCAL_RETRIES,
                time=int(ledger.environment.clock.latest()),
                exclusive=job.rules >= NEW_RULES and self._counts_against_limit(job),
                **asdict(context),
            ),
        )
        self._executions.add_waiting(run)
        if self._executions.catalog.declared.listed(
            job.operator, run.code
        ).is_flow:  # known since the launch; see `resume`
            return run
        if not holder and self._builds.may_be_late(run.build, workers):
            return run
        workers = {holder: workers[holder]} if holder else workers
        if lender is not None:
            workers = self._prefer_lenders_worker(lender, run, workers)
        if not (launch.inherited or job.cancelling) and (holder or placement.can_begin(self._executions, run, workers)):
            if (chosen := self._workers_for(run, job, workers)) is not None:
                placement.begin_again(self._executions, run, chosen, now)
            if holder:
                run.why[0] = WITH_ITS_FLOW
        return run

    def _counts_against_limit(self, job: Job) -> bool:
        """Return True if a job's queue has a `concurrency`, or the job or a flow above it holds a limited key."""
        jobs = self._ledger.jobs
        if jobs.backlogs[job.queue].settings.concurrency:
            return True
        for each in jobs.families.lineage(job):
            if each.serial and not each.owner:  # a `unique` key or a schedule, but not the order of compensations
                return True
            if each.queue_key and each.phase not in ENDED and jobs.backlogs[each.queue].settings.per_key:
                return True
        return False

    def _workers_for(self, run: ExecutionRecord, job: Job, workers: Places) -> Places | None:
        """Return the workers among which to choose for a step.

        Return None if the step is a retry that should wait, since it would go to a suspect worker.
        """
        if not self._executions.retry_places.has_failed(job.id) or self.lender_of(job.id):
            return workers
        now = self._ledger.environment.now()
        waits_until = self.waiting_retries.setdefault(run, now + MAX_WAIT_SECONDS)
        has_deadline = any(each.deadline is not None for each in self._ledger.jobs.families.lineage(job))
        chosen = placement.for_retry(self._executions, run, workers, now < waits_until and not has_deadline, now)
        if chosen is not None and run.awaits_better_worker and run.durable_step and run.durable_step.limited:
            # It asks its rates again, or all would start at once.
            run.durable_step = replace(run.durable_step, admitted=None)
            run.sealed = False
        run.awaits_better_worker = chosen is None
        if chosen is not None:
            del self.waiting_retries[run]
        return chosen

    def place_retries(self, reachable: Places) -> Iterator[ExecutionRecord]:
        """Assign workers to the retries that are waiting for one, and yield the retries to send now.

        This lets retries use freed capacity before new steps take it.
        """
        blocked = set()
        for run in list(self.waiting_retries):
            job, need = self.job_of(run), (run.code, run.label, run.build, run.chain[0].operator)
            if job is None or not run.unassigned or run.state != GOING_ON:
                del self.waiting_retries[run]
                continue
            backlog = self._ledger.jobs.backlogs[job.queue]
            if need not in blocked and job in backlog.running and not backlog.is_paused_for(job):
                workers = self._executions.catalog.with_label(run.label, reachable)
                if placement.can_begin(self._executions, run, workers) and self._begin(run, job, workers):
                    yield run
                else:
                    blocked.add(need)

    def _begin(self, run: ExecutionRecord, job: Job | None, workers: Places) -> bool:
        """Assign a worker to a waiting execution. Return False if it is a retry that waits for a better worker."""
        chosen = self._workers_for(run, job, workers) if job else workers
        now = self._ledger.environment.now()
        if chosen is None:
            run.started = now
            return False
        if job:
            self._require_permit(run, job)
        placement.begin_again(self._executions, run, chosen, now)
        return True

    def _prefer_lenders_worker(self, lender: ExecutionRecord, run: ExecutionRecord, workers: Places) -> Places:
        """Narrow `workers` to the worker of the step `lender`, if that worker can execute `run`.

        `lender` is blocked and has lent its queue slot to `run`, so its worker has an idle thread. If `run` prefers a
        particular build of the application, `workers` is never narrowed.
        """
        own = {id: place for id, place in workers.items() if id == lender.active_worker}
        return own if run.build is None and placement.can_begin(self._executions, run, own) else workers

    def _worker_of_flow(self, job: Job, workers: Places) -> str:
        """Return the worker that has a step's parent workflow, if the step should run there too.

        Otherwise return an empty string. Sharing the worker lets the step be sent together with the request that
        continues the workflow.
        """
        operator = job.operator
        if (
            job.deadline is not None
            or not self.times.is_short(operator)
            or self._executions.retry_places.has_failed(job.id)
        ):
            return ""
        worker = self._ledger.turns.holder(job)
        catalog = self._executions.catalog
        if worker not in workers:
            return ""
        jobs = self._ledger.jobs
        if worker not in catalog.with_label(jobs.labels.of_queue(jobs.all[job.parent]), workers):
            return ""
        has_thread = self._executions.policy.loads[worker].executing < catalog.offers.threads.get(worker, 0)
        is_able = catalog.of(job.code or "").all_found((operator,), {worker: workers[worker]})
        is_pooled = catalog.declared.spec(operator, job.code or "").is_pooled
        return worker if has_thread and is_able and not is_pooled else ""

    def interrupt(self, execution_id: str, gently: bool = False) -> ExecutionRecord | None:
        """Mark the execution of a cancelled job as failed, and return it so that the caller can fence it.

        Return None if there is nothing to fence. With `gently`, an execution that a worker may be executing is left
        alone.
        """
        run = self._executions.of_jobs.get(execution_id)
        if run is None or (gently and not (run.unassigned and run.sealed)):
            return None
        run.cancelled = True
        return endings.on_failed(self._executions, execution_id, Failure("cancelled"), self._ledger.environment.now())

    def resume(self, reachable: Places, last_resorts: Mapping[Job, Places] | None = None) -> Iterator[ExecutionRecord]:
        """Assign workers to the executions that are waiting for one.

        Yield the executions that must be sent now, and those that have failed because no worker has their operator.
        Call this only after all workers have reported.
        """
        executions, now = self._executions, self._ledger.environment.now()
        for run in [run for run in executions.of_jobs.values() if run.unassigned or run.redispatch_reason]:
            job = self.job_of(run)
            if job:
                self._follow_changes(run, job)
            name = run.chain[0].operator
            workers = executions.catalog.with_label(run.label, reachable)
            if job and run.durable_step and last_resorts and job in last_resorts and (lender := self.lender_of(job.id)):
                workers = last_resorts[job]
                run.durable_step = replace(run.durable_step, lender=lender.id)
            if job and self._awaits_worker(run, job, workers):
                run.started = now
                continue
            if not run.unassigned:
                continue
            if job and executions.catalog.declared.listed(name, run.code).is_flow:  # it was not known at the launch
                executions.abandon(run, now)
                self._ledger.jobs.launch(job)
            elif placement.can_begin(executions, run, workers):
                if self._begin(run, job, workers):
                    yield run
            elif not executions.catalog.of(run.code).missing([name], workers) or (
                not run.code and executions.catalog.offers.loading & workers.keys()
            ):
                run.started = now
            elif now >= run.started + (
                UNKNOWN_OPERATOR_SECONDS
                if job and job.parent and run.sealed and name not in executions.catalog.offers.ever
                else executions.deadline
            ):
                labelled = f" with the label {label}" if (label := users_labels(run.label)) else ""
                hint = executions.catalog.of(run.code).hint(name, workers)
                why = f"no worker{labelled} has the operator {name}: {hint}"
                endings.on_failed(executions, run.id, Failure(why, kind=FailureKind.NO_WORKER), now)
                yield run
        self._review_claims()

    def _review_claims(self) -> None:
        """Keep a stalled step from blocking the other steps that wait to update the same record.

        A step that lacks a worker or a thread normally lets the next step go ahead. So does a step that has taken too
        long.
        """
        lines, now = self._ledger.jobs.lines, self._ledger.environment.now()
        for job in list(lines.woken):
            run = self._executions.of_jobs.get(job.execution_id)
            if run is None:
                continue
            # On workers that are always busy, a step that passed every claim on might never commit.
            keeps_claim = run.queued is not None and job in lines.lost_claims
            if is_waiting(run) and not keeps_claim:
                lines.pass_claim(job)
            else:
                lines.on_launch(job)
        lines.expire_claims(now)
        self._ledger.jobs.waiters.expire_claims(now)

    def _require_permit(self, run: ExecutionRecord, job: Job) -> None:
        """Make a step check its rate limits again before it executes, after it has waited for a worker.

        Otherwise all the steps that have piled up would start at once. This applies only if the step's queue key or
        operator has a rate limit.
        """
        if run.durable_step and self._ledger.jobs.backlogs[job.queue].own_rates(job):
            run.durable_step = replace(run.durable_step, limited=True, paced=True, admitted=None)
            run.sealed = False  # a worker asks before any execution but the first
            self._has_paced = True

    def on_waiting(self, runs: Iterable[ExecutionRecord], until: float) -> None:
        """Record that some launched steps will not execute before the time `until`.

        For the rate limits of their queue keys and operators, these steps then count as starting at that time.
        """
        for run in runs if self._has_paced else ():
            if run.durable_step and run.durable_step.paced and (job := self.job_of(run)):
                for rate in self._ledger.jobs.backlogs[job.queue].own_rates(job):
                    rate.count_from(until)
                self._ledger.jobs.waiters.on_rate_used(job)

    def _follow_changes(self, run: ExecutionRecord, job: Job) -> None:
        """Refresh a waiting execution's requirements, which may have changed since its launch.

        These are the worker label, the code version, and the build of the application that it prefers.
        """
        labels = self._ledger.jobs.labels
        run.label = labels.of_queue(job)
        if run.unassigned and labels.pin(job):
            self._ledger.jobs.versions.update(job)
            run.code = job.code or ""
            run.chain[0] = replace(run.chain[0], operator=job.operator)
            self._ledger.table.put(job)
        run.build = self._builds.preferred(job)

    def _awaits_worker(self, run: ExecutionRecord, job: Job, workers: Places) -> bool:
        """Return True if an execution must go on waiting for a worker or a queue slot, so that `resume` skips it.

        The execution's slot is released while no worker has its label or operator, and regained afterwards. So is that
        of a retry which waits for a better worker, while its queue is paused or held. Some executions must fail if
        their operator stays missing. For these the result is False, so that `resume` can time them out.
        """
        backlog, catalog = self._ledger.jobs.backlogs[job.queue], self._executions.catalog
        labels = self._ledger.jobs.labels
        label = catalog.declared.spec(job.operator, run.code).label
        is_patient = bool(labels.operators_to_await(job))
        is_patient |= self._builds.is_missing(run.build, workers)  # the operator may return with its build
        lacks_operator = is_patient and not catalog.has_operator(job.operator, run.code, workers)
        if lacks_operator or ((label or run.label) and not catalog.with_label(label, workers)):
            if lacks_operator:
                labels.on_end(job)
            placement.withdraw(self._executions, run)
            backlog.release(job)
        elif run.unassigned and labels.stranded(job):
            labels.on_launch(job)
            backlog.release(job)
            return False
        elif run.awaits_better_worker and backlog.is_paused_for(job):
            backlog.release(job)
        elif run.unassigned and not backlog.regain(job):
            backlog.add_resuming(job)
        elif run.unassigned:
            may_have_changed = is_patient or run.build is not None or labels.was_stranded(job)
            if may_have_changed or not labels.is_counted(job):
                labels.on_launch(job)
        return job not in backlog.running and run.unassigned

    def close(self) -> None:
        """Abandon all open step executions at the end of the term, so that the next leader adopts them."""
        for run in list(self._executions.of_jobs.values()):
            self._executions.abandon(run, self._ledger.environment.now())

    def job_of(self, run: ExecutionRecord) -> Job | None:
        """Return the job that is waiting for this execution, if one is."""
        job = self._ledger.jobs.all.get(run.durable_step.run) if run.durable_step else None
        return job if job is not None and job.phase == RUNNING and job.execution_id == run.id else None

    def remember(self, run: ExecutionRecord) -> None:
        """Store an execution's attempt counters and generated default arguments in its job, for later ones."""
        known = run.defaults.get(0, ""), run.retry_at(0)
        if (job := self.job_of(run)) and (job.defaults, job.attempts) != known:
            job.defaults, job.attempts = known
            self._ledger.table.put(job)
        if run.failed_attempts:
            self.keep_attempts(run)

    def keep_attempts(self, run: ExecutionRecord, is_last: bool = False) -> None:
        """Move an execution's failed attempts to its job, if there is room for them. `is_last` means the job ends."""
        if (job := self.job_of(run)) is None:
            return
        if is_last or self._ledger.jobs.postponed.may_keep_attempts():
            job.failed_attempts = joined(job.failed_attempts, run.failed_attempts, len(job.steps))
            self._ledger.table.put(job)
        run.failed_attempts = ()

    def on_worker_left(self, worker: str) -> None:
        """Count the attempts that a stopped worker was executing as interrupted, and add a warning to their runs."""
        for run in self._executions.of_jobs.values():
            step = run.current
            if run.state != GOING_ON or step is None or step.worker != worker:
                continue
            if run.queued is step or run.redispatch_reason or (job := self.job_of(run)) is None:
                continue
            attempt, failures = run.retry_at(0)
            attempt = max(attempt, step.attempt)
            why = f"was interrupted when {worker} stopped"
            run.last_retry, run.failures = (0, attempt + 1, why), failures
            self.remember(run)
            self._ledger.jobs.warn(job, [f"attempt {attempt} of {step.operator} {why}"])
            self._ledger.table.effects.append(Acknowledge())  # so that the batch is written now

    def has_succeeded(self, run: ExecutionRecord) -> bool:
        """Return True if an execution has succeeded, and its success can be accepted.

        A success is not accepted if a later attempt has superseded it, and the step must then run again. This check is
        skipped while the job is being cancelled.
        """
        if run.state != DONE or (job := self.job_of(run)) is None or job.cancelling:
            return run.state == DONE
        return not self._ledger.jobs.attempts.is_overtaken(job, run.ended_in, run.steps[0].attempt)

    def on_done(self, run: ExecutionRecord) -> None:
        """Record an execution's success."""
        if job := self.job_of(run):
            (step,) = run.steps
            if run.failed_attempts:
                self.keep_attempts(run, is_last=len(job.steps) + 1 >= len(job.operators))
            self._executions.retry_places.on_success(job.id, step.operator, step.worker, self._ledger.environment.now())
            self._ledger.depend(run.after)
            self._ledger.jobs.attempts.on_success(job, run.ended_in, step.attempt)
            if run.result is not None:
                self._ledger.put_result(run.result)
            if job.parent:
                self.times.add(step.operator, step.ms)
            if run.durable_step and run.durable_step.turn:
                self._ledger.turns.on_step(job, step, run.stopped, run.updated, run.durable_step.turn, _turned(run))
            else:
                self._ledger.jobs.on_step(job, step, run.stopped, run.updated)

    def on_fenced(self, run: ExecutionRecord, epoch: Epoch, groups: Sequence[Fenced] | None) -> None:
        """Decide what happens to a job, now that the storage rejects further updates from its execution.

        The execution was fenced to `epoch` because it failed, or because its success was not accepted. If the storage
        shows that the step has committed after all, the step succeeds. Otherwise it is usually relaunched, waits or
        fails.

        `groups` are the storage's replies to the fence request, or None if the step's journal of updates has expired.
        """
        ledger, job, at = self._ledger, self.job_of(run), run.chain[0]
        if job is None:
            return
        if run.failed_attempts:
            self.keep_attempts(run, is_last=run.state != DONE and not (run.postponement or run.awaited))
        for group in groups or ():
            ledger.depend(group.after)
        updates = [update for group in groups or () for update in group.updates if update.journal.verb != "n"]
        outlasts_journal = bool(updates and run.postponement and run.postponement.seconds >= DURABLE_TTL)
        if committed := next(filter(None, map(outcome_of, updates)), None):
            output, stop, shape = committed
            ledger.jobs.on_step(job, Step(at.operator, at.worker, output, run.ms, shape=shape), stop, True)
        elif run.state == DONE and (job.cancelling or groups is None):  # it cannot run again
            self.on_done(run)
        elif run.state == DONE or (run.lost_updates and not job.cancelling):  # lost in another group
            ledger.lost.update(run.lost_updates)
            for stream in run.lost_updates:
                ledger.after.pop(stream, None)
            job.epoch = epoch.number
            ledger.table.put(job)
            ledger.table.effects.append(Launch(job, job.execution_id))
        elif run.awaited and not (job.cancelling or updates):
            self._wait(job, run)
        elif run.postponement and groups is not None and not (job.cancelling or outlasts_journal):
            self._postpone(job, run, run.postponement, epoch, len(updates))
        else:
            reason = run.reason + (FRESH_HINT if job.updates and run.unresumable else "")
            reason += JOURNAL_EXPIRES if outlasts_journal else ""
            failure = replace(run.failure, reason=reason, worker=at.worker, printed=run.printed.get(0, ""))
            if run.failure.attempt and not (failure.expected or run.cancelled):
                self._executions.retry_places.on_failure(job.id, at.operator, at.worker, ledger.environment.now())
            self._executions.retry_places.forget(job.id)
            ledger.jobs.on_failure(job, failure, epoch.number, 1 if groups is None else len(updates))

    def _wait(self, job: Job, run: ExecutionRecord) -> None:
        if not is_conflict(run.awaited):
            self._ledger.jobs.on_wait(job, run.awaited)
            return
        failures = run.postponement.failures if run.postponement else 0
        attempts = (run.failure.attempt, failures) if run.failure.attempt > 1 else (0, 0)
        seconds = run.current_step_ms(self._ledger.environment.now()) / 1000
        self._ledger.jobs.on_conflict(job, run.awaited, attempts, seconds)

    def _postpone(self, job: Job, run: ExecutionRecord, asked: Postponement, epoch: Epoch, updates: int) -> None:
        ledger = self._ledger
        since = ledger.environment.wall()
        until = since + (run.next_attempt_at - ledger.environment.now())
        at, change = run.chain[0], asked.continuation
        if asked.kind == WaitKind.BACKOFF or (change and change.is_failure):
            expires = bool(change and change.expires)
            self._executions.retry_places.on_failure(job.id, at.operator, at.worker, ledger.environment.now())
            self._executions.retry_places.on_retry(job.id, at.worker, at.host, asked.failures, expires)
        has_begun = asked.kind != WaitKind.IMPORT
        attempt = run.failure.attempt + 1 if has_begun else run.failure.attempt
        job.attempts = attempt, asked.failures
        ledger.depend(run.after)
        wait = Postponed(job.id, until, asked.error, asked.runners_lost, since, kind=asked.kind)
        earlier = ledger.jobs.postponed.latest(job)
        if earlier is not None:
            wait.input, wait.holding_since = earlier.input, earlier.holding_since
        if wait.kind == WaitKind.HOLDING and ledger.jobs.format < FORMAT_9:
            wait.kind = WaitKind.REQUESTED
            ledger.jobs.warn(job, [f"its queue was not held: {needs_format_9('hold=True')}"])
        elif wait.kind == WaitKind.HOLDING:
            wait.holding_since = wait.holding_since or since
        if asked.continuation:
            wait.input = asked.continuation.input
            ledger.jobs.attempts.forget(job)
            ledger.jobs.postponed.move(job, asked.continuation)
        ledger.jobs.on_postponed(job, wait, epoch.number, updates)


def _turned(run: ExecutionRecord) -> Turned | None:
    """Parse the workflow commands that a worker has sent along with a step's result.

    Return None if there are none, or if they are invalid. Invalid commands are reported when the workflow next runs.
    """
    try:
        return None if run.flow_commands is None else structure(run.flow_commands, Turned)
    except DidaError:
        return None
