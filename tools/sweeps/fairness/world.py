"""Executes a workload: the scheduler is real, and the clients, the workers and a changing record are simulated."""

from collections import Counter, defaultdict, deque
from contextlib import suppress
from math import inf

from msgspec.structs import replace
from twisted.internet.task import Clock

from dida.base.versions import Version
from dida.errors import DidaError
from dida.protocols.wire import grammar
from dida.protocols.wire.chains import (
    STILL_RUNNING,
    Adopt,
    CancelStep,
    Ended,
    Execute,
    Failed,
    Holding,
    Permit,
    Postponement,
)
from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.flows import CallOptions, Command, Turn, Turned
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.runs import Cancel, Continuation, Run
from dida.scheduler.core import effects
from dida.worker.core.attempts import PERMIT_HORIZON, waits_at_scheduler
from tools.harness.leaders import LeadingScheduler
from tools.harness.specs import add_labels, add_options, add_pool, list_code, offer
from tools.sweeps.fairness.checker import Checker
from tools.sweeps.fairness.workloads import FAILING_KINDS, TASK_RATE, place_of

STEP, SECONDS = 0.025, 60.0
INTERRUPTED_AFTER = 0.3
OPERATORS = ["thread", "pool", "rated", "async", "labelled", "doomed", "main"]


class World(LeadingScheduler):
    def __init__(self, workload):
        self.workload, self.order = workload, []
        self.busy = Counter()
        """The executing steps, by worker and kind of place."""
        self.checker = Checker(self)
        self._tasks = {task.name: task for task in workload.tasks}
        self._time = Clock()
        """The clock of the clients and workers, whose timers outlast a scheduler."""
        self._in_worker = defaultdict(deque)
        self._held = {}
        """The request of each step that a worker has, by its run."""
        self._cancellable = {}
        """The task, request and end timer of each executing step that is going to be cancelled, by its id."""
        self._lingering = {}
        """The worker of each step whose abandoned body still counts against a limit, by its id."""
        self._outcomes = deque(maxlen=20)
        self._unsent = []
        self._version, self._watches = 2, []
        self._is_introduced, self._term, self.began = False, 0, inf
        super().__init__()
        self._run(1.0)
        for queue, limits in workload.limits.items():
            self.ledger.answer(ChangeQueue("set", queue, **limits))
        self._run(4.0)

        self.began = self.now()
        for task in workload.tasks:
            if task.at < inf:
                self._time.callLater(task.at, self._send, task)
        for time in workload.failovers:
            self._time.callLater(time, self._fail_over)
        self._change_record()

    def now(self):
        return self._time.seconds()

    def play(self, seconds=SECONDS):
        """Return the findings, each with a run that has suffered it."""
        self._run(seconds)
        return self.checker.findings

    def _run(self, seconds):
        for step in range(round(seconds / STEP)):
            while self.to_storage:
                self.answer(self.to_storage[0])
            self._time.advance(STEP)
            self.clock.advance(STEP)
            if step % 10 == 0:
                self.machine.tick()
            if self._is_introduced:
                self.checker.check_idle(STEP)  # at every step, since a longer period can match that of the starts

    # --- the scheduler --------------------------------------------------------------------------

    def restart(self):
        self._is_introduced, self._watches = False, []
        super().restart()
        self.executions.deadline = 1e6
        places = {f"w{n + 1}": (f"host{n}", n) for n in range(2 + self.workload.reserved)}
        self.workers.reachable = self.workers.there = places
        self.workers.all_reported = False
        catalog = self.executions.catalog
        for worker in places:
            self.executions.policy.on_worker(worker)
            list_code(catalog, worker, OPERATORS, flows=["main"], threads=self.workload.threads)
            add_pool(catalog, worker, self.workload.processes, ["pool"])
            add_options(catalog, worker, ["rated"], rate=TASK_RATE)
            add_options(catalog, worker, ["doomed"], on_failure="thread")
            add_labels(catalog, worker, ["gpu"] if worker == "w2" else [], {"labelled": "gpu"})
        if self.workload.reserved:
            offer(catalog, "w3", queues=["other"])

    def _fail_over(self):
        self.checker.on_failover()
        self.restart()

    def _introduce(self, tasks):
        """Tell a new leader what the workers have."""
        if tasks is not self.tasks:
            return
        self._is_introduced, self._term = True, self._term + 1
        for request, outcome in self._outcomes:
            self._report(Adopt(request=request))
            self._report(outcome)
        for request in self._held.values():
            self._report(Adopt(request=request))
        self.workers.all_reported = True
        for request in list(self._unsent):
            self._submit(request)

    def _perform(self, effect):
        if isinstance(effect, effects.AskWorker) and isinstance(effect.request, Execute):
            self._time.callLater(0, self._accept, self.tasks, effect)
        elif isinstance(effect, effects.AskWorker) and isinstance(effect.request, Turn):
            self._time.callLater(0, self._turn, self.tasks, effect)
        elif isinstance(effect, effects.AskWorker) and isinstance(effect.request, CancelStep):
            self._time.callLater(0, self._answer_cancellation, self.tasks, effect)
        elif isinstance(effect, effects.TellWorkers) and isinstance(effect.request, CancelStep):
            self._time.callLater(0, self._cancel_step, effect.request.run)
        elif isinstance(effect, effects.Introduce) and effect.report.term:
            self.workers.all_reported = False
            self._time.callLater(0.1, self._introduce, self.tasks)
        elif isinstance(effect, effects.WatchRecords):
            self._watches.append(effect)
        elif isinstance(effect, effects.ReadVersion):
            self.clock.callLater(0, self.tasks.resume, effect, Version(self._version, 1))
        elif isinstance(effect, effects.Respond) and callable(effect.caller):
            effect.caller(effect.result)
        else:
            super()._perform(effect)
            self.effects.clear()

    def _report(self, report, on_reply=lambda reply: None):
        if not self._is_introduced:
            return
        try:
            answer = self.machine.on_report(report)
        except DidaError:
            return
        if isinstance(answer, Ok):
            on_reply(answer)
        else:
            self.tasks.start(answer, on_reply)

    # --- clients and storage --------------------------------------------------------------------

    def _send(self, task):
        operator, options = task.operator, {"queue": task.queue, "queue_key": task.key, "run_deadline": task.deadline}
        if task.kind == "restart":
            operator, options = "main", {}
        elif task.kind == "hook":
            operator, options = "doomed", {}
            task.queue, task.key, task.operator = "default", "", "thread"
        elif task.kind == "debounce":
            task.unique = task.name
            options |= {"unique": task.name, "debounce": task.pause}
            task.due = self.now() + task.pause
        else:
            options["unique"] = task.unique
            task.due = self.now()
        request = Run(task.name, (operator,), durable=True, id=f"{task.name}:{len(task.starts)}", **options)
        self._unsent.append(request)
        if self._is_introduced:
            self._submit(request)

    def _submit(self, request):
        self.tasks.start(self.machine.submit(request), lambda reply: self._unsent.remove(request))

    def _cancel(self, task):
        def on_reply(reply):
            if isinstance(reply, Ok) and again.active():
                again.cancel()
                self._send(task.successor)

        again = self._time.callLater(0.5, self._cancel, task)
        if self._is_introduced:
            with suppress(DidaError):
                self.tasks.start(self.machine.requests.change(Cancel(task.run)), on_reply)

    def _change_record(self):
        self._version += 1
        watches, self._watches = self._watches, []
        for watch in watches:
            self.tasks.resume(watch, (["record"], {}, False))
        self._time.callLater(0.1, self._change_record)

    # --- workers --------------------------------------------------------------------------------

    def _turn(self, tasks, effect):
        if tasks is not self.tasks:
            return
        turn, commands = effect.request, []
        if turn.run not in self._tasks:
            self.checker.on_flow_start()
        task = self._tasks[turn.run] = self._tasks.get(turn.run) or self._tasks[turn.input]
        if turn.events[0].kind == "start":
            options = CallOptions(queue=task.queue, queue_key=task.key)
            commands.append(Command("call", task.operator, task.name, options=options))
        if turn.events[-1].kind != "start":
            commands.append(Command("restart", value=task.name))
        elif task.where in ("", "ended"):
            task.due, task.where = self.now(), ""
        tasks.resume(effect, Ok((), grammar.unstructure(Turned(commands))))

    def _accept(self, tasks, effect):
        if tasks is not self.tasks:
            return
        tasks.resume(effect, Ok())
        request = effect.request
        if request.assignment.operator == "doomed":
            self._tasks[request.durable_step.run] = self._tasks[request.input]
            self._finish(request, self._failure(request))
            return

        task = self._tasks.get(request.input) or self._tasks[request.call.sent_by]
        task.run, task.has_kept_slot = request.durable_step.run, False
        self.checker.on_launch(task)
        self._held[task.run] = request
        is_admitted = request.durable_step.admitted == request.epoch.number
        if request.durable_step.limited and (request.ask or request.failures) and not is_admitted:
            self._await_permit(task, request)
        else:
            self._enqueue(task, request)

    def _await_permit(self, task, request):
        def on_permit(reply):
            if not reply.object.get("again"):
                timer.cancel()
                self._time.callLater(float(reply.words[0]), use_permit, self._term)

        def use_permit(term):
            (self._enqueue if term == self._term else self._await_permit)(task, request)

        task.where = "sleeping"
        timer = self._time.callLater(1.0, self._await_permit, task, request)
        self._report(Permit(task.run, PERMIT_HORIZON), on_permit)

    def _enqueue(self, task, request):
        task.where = "in a worker"
        self.checker.on_arrival(task)
        place = request.assignment.worker, place_of(task)
        self._in_worker[place].append((task, request))
        self._begin_next(place)

    def size(self, kind):
        """Return how many places of a kind each worker has."""
        return {"thread": self.workload.threads, "pool": self.workload.processes, "async": inf}[kind]

    def _begin_next(self, place):
        worker, kind = place
        while self._in_worker[place] and self.busy[place] < self.size(kind):
            task, request = self._in_worker[place].popleft()
            with self.checker.starting(task):
                self.busy[place] += 1
                task.where, task.due = "executing", inf
                task.starts.append(self.now() - self.began)
                self.order.append(task.name)
            seconds = 0.01 if worker == self.workload.broken else task.seconds
            self.checker.on_body_start(task)
            end = self._time.callLater(seconds, self._end_attempt, task, request, self._version)
            if task.interruption == "timeout" and seconds > INTERRUPTED_AFTER:
                self._time.callLater(INTERRUPTED_AFTER, self._time_out, task, request, end)
            elif task.interruption == "cancel" and seconds > INTERRUPTED_AFTER:
                self._cancellable[request.meta.run] = task, request, end
                self._time.callLater(INTERRUPTED_AFTER, self._cancel, task)

    def _answer_cancellation(self, tasks, effect):
        step = effect.request.run
        self._cancel_step(step)
        if tasks is self.tasks:
            tasks.resume(effect, Ok((), {STILL_RUNNING: self._lingering.get(step) == effect.worker}))

    def _cancel_step(self, step):
        if step not in self._cancellable:
            return
        task, request, end = self._cancellable.pop(step)
        if end.active():
            del self._held[task.run]
            self._abandon(task, request, end, lambda: setattr(task, "where", "ended"))

    def _time_out(self, task, request, end):
        def report():
            if len(task.starts) == 1:
                self._postpone(task, request, "Retry", 0.1)
            else:
                task.where = "ended"
                self._finish(request, self._failure(request))

        self._abandon(task, request, end, report)

    def _abandon(self, task, request, end, then):
        """Replace an attempt's thread, which runs on. Call `then` when the attempt no longer counts."""

        def on_return():
            self.checker.on_body_end(task)
            if request.durable_step.exclusive:
                del self._lingering[request.meta.run]
                then()

        self._time.callLater(end.getTime() - self.now(), on_return)
        end.cancel()
        place = request.assignment.worker, place_of(task)
        self.busy[place] -= 1
        if request.durable_step.exclusive:
            task.where = "lingering"
            self._lingering[request.meta.run] = request.assignment.worker
        else:
            then()
        self._begin_next(place)

    def _end_attempt(self, task, request, version):
        worker = request.assignment.worker
        place = worker, place_of(task)
        self.busy[place] -= 1
        self.checker.on_body_end(task)
        kind, pause = (task.kind, task.pause) if len(task.starts) <= task.repeats else ("", 0.0)
        if worker == self.workload.broken:
            kind, pause = "long backoff", 1.1
        if not task.failures:
            task.first_failed_at = self.now()
        task.failures += kind in FAILING_KINDS
        failing_for = inf if request.failures else self.now() - task.first_failed_at

        if kind in ("", "restart", "debounce"):
            self._succeed(task, request)
        elif kind == "Wait":
            task.where, task.due = "", self.now()
            self._finish(request, self._failure(request, awaited={"record": Version(version, 1)}))
        elif kind == "short backoff" and not waits_at_scheduler(
            request.durable_step, pause, task.failures, failing_for
        ):
            task.where, task.has_kept_slot = "sleeping", True
            self._hold(request, paused=True)
            self._time.callLater(pause, self._wake, task, request)
        else:
            self._postpone(task, request, kind, pause)
        self._begin_next(place)

    def _succeed(self, task, request):
        task.where = "" if task.kind == "debounce" else "ended"
        self.checker.on_outcome(task, request.assignment.worker, has_failed=False)
        self._finish(request, Ended(run=request.meta.run, chain=request.chain_with(output="out"), epoch=request.epoch))
        if task.kind == "debounce":
            self._time.callLater(0.2, self._send, task)

    def _postpone(self, task, request, kind, pause):
        task.where, task.due = "", self.now() + pause
        wait = Postponement(pause, "no", kind="requested")
        if task.holds and kind == "Retry":
            wait = replace(wait, kind="holding")
            self.checker.on_hold(task.queue, pause)
        elif "backoff" in kind:
            wait = replace(wait, failures=task.failures, kind="backoff")
        elif kind in ("celery retry", "requeue"):
            wait = replace(wait, continuation=Continuation(task.name, is_failure=kind == "celery retry"))
        if kind in FAILING_KINDS:
            self.checker.on_outcome(task, request.assignment.worker, has_failed=True)
        self._finish(request, self._failure(request, postponement=wait))

    def _failure(self, request, **fields):
        step = request.assignment
        failed = Failed(run=request.meta.run, position=0, operator=step.operator, worker=step.worker, reason="no")
        return replace(failed, attempt=step.attempt, epoch=request.epoch, **fields)

    def _finish(self, request, outcome):
        self._held.pop(request.durable_step.run, None)
        self._outcomes.append((request, outcome))
        self._report(outcome)

    def _wake(self, task, request):
        request = self._held[task.run] = request.with_step(attempt=request.assignment.attempt + 1)
        self._hold(request, paused=False)
        (self._await_permit if request.durable_step.limited else self._enqueue)(task, request)

    def _hold(self, request, paused):
        run, step = request.meta.run, request.assignment
        retries = ((run, 0, step.attempt, "no"),)
        self._report(Holding(step.worker, ((run, 1e6, False),), retries=retries, paused=(run,) * paused))
