"""Flows in the ledger: their commands become children, timers and compensations, whose ends become events."""

from __future__ import annotations

from collections import OrderedDict

from msgspec import Struct

from dida.chains.records import Step
from dida.chains.run_ids import computed
from dida.errors import BadRequest, Unavailable
from dida.ledger.families import Families
from dida.ledger.history import MAX_BYTES, History, digest
from dida.ledger.jobs import NO_QUEUE
from dida.ledger.rows import (
    CANCELLED,
    COMPENSATING,
    DEFAULT_QUEUE,
    ENDED,
    FAILED,
    PARKED,
    QUEUED,
    RUNNING,
    WAITING,
    Debt,
    Failure,
    Issued,
    Job,
    Memo,
    Segment,
)
from dida.wire.flows import CallOptions, Command, Event

ACTIVE = (RUNNING, WAITING)
MAX_DEPTH = 100
MAX_CHILDREN = 1_000_000
"""By how many runs the children of flows may exceed the backlog's limit."""
FORCE_AFTER = 10.0
"""Seconds after which a second cancellation ends a flow without asking its code."""
TOO_LONG = (
    f"has reached the limit of its history ({MAX_BYTES >> 20} MiB): use flow.restart or child flows, or pass less data"
)
_DEADLINE, _OVERFLOW = -1, -2


class Session(Struct, gc=False):
    """How far a worker has replayed a flow."""

    id: str
    worker: str
    turns: int = 0
    events: int = 0
    commands: int = 0
    unfinished: dict[int, Command] = {}
    """The open calls that it has replayed, by number. After a retry, their runs have ended."""


class Flows(Families):
    """Adds flows to the jobs. Their turns are taken by `dida.ledger.turns`."""

    def _load(self) -> None:
        runs = (id[:-2] for id in self.table[Segment] if id.endswith("/0"))
        self.histories = {run: History(self.table, run) for run in runs}
        self.runnable: OrderedDict[Job, None] = OrderedDict()
        self.sessions: dict[Job, Session] = {}
        super()._load()
        for parent in filter(None, map(self.all.get, self.children)):
            self.review(parent)

    def _history(self, job: Job) -> History:
        if job.id not in self.histories:
            self.histories[job.id] = History(self.table, job.id)
        return self.histories[job.id]

    def _time(self) -> float:
        return round(self.around.wall(), 6)

    def _record(self, job: Job, event: Event) -> None:
        self._history(job).append(event)
        self.review(job)

    def review(self, job: Job) -> None:
        """Work out whether a flow needs a turn, and whether it is running or waiting. Neither is stored."""
        if job.flow and job.phase in ACTIVE:
            history = self.histories[job.id]
            if due := history.seen < len(history.events):
                self.runnable[job] = None
            if history.seen:
                self.backlogs[job.queue].running.discard(job)
            job.phase = RUNNING if due or job.id in self.children else WAITING

    def launch(self, job: Job, inherited: bool = False) -> None:
        if job.phase in (PARKED, COMPENSATING):
            self.backlogs[job.queue].running.discard(job)
        if job.phase == COMPENSATING:
            return
        if not job.flow and (inherited or not self.around.catalog.is_flow(job.operator, job.code or "")):
            super().launch(job, inherited)
            return
        if not job.flow:
            self._start(job)
        self._timers.update(self._timers_of(job))
        self.review(job)

    def _start(self, job: Job, input: str | None = None) -> None:
        """Give a flow an empty history. `input`: of a restart."""
        history = self._history(job)
        job.flow, job.generation, job.fresh = True, job.generation + 1, False
        start = Event(
            "start", self._time(), -1, input or "", "" if input is None else "restart", f"{job.id}/{job.generation}"
        )
        history.replace([*history.carried_over(), start])
        self.table.put(job)

    def restart(self, job: Job, input: str | None = None) -> None:
        """Let a flow begin again, by default with the input that it last began with."""
        self._suspend(job)
        self._start(job, self.input_of(job) if input is None else input)
        self._disown_all(job)
        self.launch(job)

    def input_of(self, job: Job) -> str:
        """Return the input of a flow's current history."""
        start = self.histories[job.id].start
        return start.value if start and start.name else job.steps[-1].output if job.steps else job.input

    def _timers_of(self, job: Job) -> list[tuple[float, str, int]]:
        waits = [(each.until, job.id, number) for number, each in self.histories[job.id].open.items() if each.until]
        return [*waits, (job.began + job.deadline, job.id, _DEADLINE)] if job.deadline else waits

    def _suspend(self, job: Job) -> None:
        for timer in (*self._timers_of(job), (0.0, job.id, _OVERFLOW)):
            self._timers.discard(timer)
        self.runnable.pop(job, None)
        self.sessions.pop(job, None)

    def _fire(self, time: float, id: str, number: int | None = None) -> None:
        job = self.all[id]
        if number is None:
            super()._fire(time, id)
        elif number == _OVERFLOW:
            self.fail(job, TOO_LONG)
        elif number == _DEADLINE:
            self.fail(job, f"did not end within the run's deadline of {job.deadline:g} s")
        else:
            self._record(job, Event("timeout", self._time(), number))

    def apply(self, job: Job, command: Command, worker: str) -> None:
        """Carry out a command that is not in the history yet."""
        history = self.histories[job.id]
        if command.kind in ("return", "stop"):
            self._suspend(job)
            began, job.flow = history.start.time if history.start else job.began, False
            step = Step(job.operator, worker, command.value, round(max(0.0, self._time() - began) * 1000, 3), began)
            job.phase = RUNNING
            self.on_step(job, step, command.kind == "stop", journalled=False)
            self._disown_all(job)
        elif command.kind == "cancelled" or (command.kind == "restart" and job.cancelling):
            job.rewind = command.rewind
            self._end(job, CANCELLED)
        elif command.kind == "restart":
            self.restart(job, command.value)
        elif command.kind == "raise":
            job.rewind = command.rewind
            job.failure = Failure(f"{job.operator} {command.value}", worker, "", command.trace, command.error)
            self._end(job, FAILED)
        elif history.bytes > MAX_BYTES:
            self.fail(job, TOO_LONG)
        else:
            self._issue(job, history, command)

    def _issue(self, job: Job, history: History, it: Command) -> None:
        number, now, options = len(history.commands), self._time(), it.options or CallOptions()
        value = it.value if it.kind == "take" else digest(it.value)
        spare = next(iter(history.spare.get((it.name, value), ())), None) if it.kind == "call" else None
        run = computed(f"{job.id} {job.generation} {number}", "", (), "") if it.kind in ("call", "owe") else ""
        until = 0.0 if it.seconds is None else now + it.seconds
        history.append(Issued(it.kind, now, it.name, value, spare.id if spare else run, it.target, until))
        if spare and spare.kind == "failure":
            self.call_again(job, number, it)
        elif spare:
            self._record(job, Event("result", now, number, spare.value))
        elif it.kind == "call":
            child = Job(run, it.value, tuple(it.name.split()), not_before=now + options.delay if options.delay else 0.0)
            _configure(child, job, number, it)
            self._call(job, child)
        elif it.kind == "owe":
            self._owe(job, run, Debt(run, it.name, it.value, options.queue))
        elif it.kind == "undo":
            self._disown(job, history.commands[it.target].run)
        elif until:
            self._timers.add((until, job.id, number))
        elif it.target >= 0 and it.target not in history.open:
            self._timers.discard((history.commands[it.target].until, job.id, it.target))
            self.cancel_child(self.all.get(history.commands[it.target].run))

    def _call(self, job: Job, child: Job) -> None:
        """Start a child. One that is refused fails at once, so that a retry finds it."""
        refusal, queue = self._refusal(job, child), child.queue
        child.queue = DEFAULT_QUEUE if refusal else queue
        self._adopt(job, child)
        if refusal:
            child.failure = Failure(refusal, error=("BadRequest", refusal))
            self._end(child, FAILED)
            child.queue = queue

    def _refusal(self, job: Job, child: Job) -> str:
        if sum(1 for _ in self.lineage(job)) >= MAX_DEPTH:
            return f"flows are nested {MAX_DEPTH} deep: use a loop or flow.restart"
        if self.open >= self.around.max_backlog + MAX_CHILDREN:
            return f"the backlog is full ({self.open} runs): start fewer calls at once"
        if (backlog := self.backlogs.get(child.queue)) is None:
            return NO_QUEUE.format(child.queue)
        holders = backlog.holders(child, self.lineage(job))
        if holders and len(holders) >= backlog.settings.per_key:
            return (
                f"{child.operator} would wait forever for key {child.queue_key} in queue {child.queue}, which the flow"
                f" {holders[0].operator} holds until it ends: give the call another key or queue"
            )
        return ""

    def call_again(self, job: Job, number: int, command: Command) -> None:
        """Retry the run of an open call if that has ended, with the options that the code gives it now."""
        call = self.histories[job.id].open.get(number)
        if call is None or ((child := self.all.get(call.run)) and child.phase not in ENDED):
            return
        if child is not None:
            _configure(child, job, number, command)
        if child is None or self._refusal(job, child):
            why = self._refusal(job, child) if child else "its run is no longer kept: start a new run"
            self._record(job, Event("error", self._time(), number, why, "BadRequest", call.run))
        else:
            self._requeue(child, job.fresh)
            child.code = job.code

    def _adopt(self, parent: Job, child: Job) -> None:
        super()._adopt(parent, child)
        if child.undoing and parent.id in self.histories:
            self.histories[parent.id].append(Memo("compensation", child.id, child.operator, input=digest(child.input)))

    def _on_child(self, parent: Job, child: Job) -> None:
        history, number = self._history(parent), child.command
        if parent.phase not in ENDED and [call.run for call in history.commands[number : number + 1]] == [child.id]:
            if child.failure is None:
                self._record(parent, Event("result", self._time(), number, child.steps[-1].output))
            elif parent.phase != COMPENSATING and number in history.open:
                name, text = child.failure.error or (
                    "Cancelled" if child.phase == CANCELLED else "RunFailed",
                    child.failure.reason,
                )
                self._record(parent, Event("error", self._time(), number, text, name, child.id))
        if parent.flow and parent.phase in (*ACTIVE, PARKED) and history.bytes > MAX_BYTES:
            self._timers.add((0.0, parent.id, _OVERFLOW))  # not at once: this may be in the middle of its turn
        self.review(parent)
        super()._on_child(parent, child)

    def signal(self, job: Job, name: str, value: str, id: str) -> None:
        """Deliver a signal, once for each id. Raises BadRequest."""
        history, code = self.histories.get(job.id), self.code if job.code is None else job.code
        if history and id in history.signals:
            return
        if job.phase in (*ENDED, COMPENSATING):
            raise BadRequest(f"run {job.id} has already ended ({job.phase}), so it takes no signals")
        if not job.flow and all(self.around.catalog.is_flow(each, code) is False for each in job.operators):
            raise BadRequest(f"run {job.id} is not a flow, so it takes no signals")
        if history and history.bytes + len(value) > 0.9 * MAX_BYTES:
            raise BadRequest(f"run {job.id} {TOO_LONG}")
        if self.halted:
            raise Unavailable("the storage is full, so it takes no signals: delete records, or raise --max-memory")
        self._record(job, Event("signal", self._time(), -1, value, name, id))

    def is_unread(self, run: str, signal: str) -> bool:
        """Return True if a flow has not read the signal with that id. Raises BadRequest if it has rejected it."""
        fate = self.histories[run].signals.get(signal) if run in self.histories else None
        if fate and isinstance(fate, str):
            raise BadRequest(f"{fate}; the flow is still waiting")
        return bool(fate)

    def fail(self, job: Job, why: str) -> None:
        """End a flow without asking its code."""
        job.failure = Failure(f"{job.operator} {why}")
        self._end(job, FAILED)

    def park(self, job: Job, why: str) -> None:
        """Give a flow no turns until it is retried. Its children, timers and signals go on."""
        if job.cancelling:
            self._force_cancellation(job)
            return
        job.failure = Failure(f"{job.operator} {why}")
        self.runnable.pop(job, None)
        self.sessions.pop(job, None)
        self.backlogs[job.queue].running.discard(job)
        self._enter(job, PARKED)

    def _cancel(self, job: Job) -> None:
        if job.phase == COMPENSATING:
            return
        if not job.flow or job.phase == QUEUED:
            super()._cancel(job)
        elif job.phase == PARKED or not self.histories[job.id].commands:
            self._end(job, CANCELLED)
        elif not job.cancelling:
            job.cancelling = True
            self.table.put(job)
            self._record(job, Event("cancel", self._time()))

    def cancel(self, job: Job) -> bool:
        if job.flow and job.cancelling and job.phase in ACTIVE and not self._is_immune(job):
            asked = max((each.time for each in self.histories[job.id].events if each.kind == "cancel"), default=0.0)
            if self._time() >= asked + FORCE_AFTER:
                self._force_cancellation(job)
                return True
        for child in list(self.children.get(job.id, ())) if job.phase == COMPENSATING else ():
            if not self._is_immune(child):
                self.cancel(child)
        return super().cancel(job)

    def _force_cancellation(self, job: Job) -> None:
        """End a flow without its code. If that has not seen the cancellation, a retry must not deliver it."""
        history = self.histories[job.id]
        for number in range(history.seen, len(history.events)):
            if history.events[number].kind == "cancel":
                job.rewind = number, len(history.commands)
        self._end(job, CANCELLED)

    def _end(self, job: Job, phase: str) -> None:
        if job.flow:
            self._suspend(job)
        super()._end(job, phase)

    def _retain(self, job: Job) -> None:
        if job.id in self.unpaid or (job.undoing and job.failure):
            self.retention.hold(job)
        else:
            self.retention.add(job, self.histories[job.id].bytes if job.id in self.histories else 0)

    def _dropped(self, job: Job) -> None:
        super()._dropped(job)
        if history := self.histories.pop(job.id, None):
            history.replace(())

    def retry(self, job: Job, fresh: bool) -> None:
        if job.phase == PARKED:
            job.code, job.failure, job.fresh = self.code, None, fresh
            self._enter(job, RUNNING)
            self.histories[job.id].mark_seen(0)
            self.review(job)
        elif job.parent and not job.undoing:
            raise BadRequest(f"run {job.id} is a call of the flow {job.parent}: retry that")
        elif job.phase in ENDED and (job.compensated or job.id in self.unpaid):
            self._retry_compensations(job, fresh)
        elif job.phase in (FAILED, CANCELLED) and not fresh and (undone := self._undone(job)):
            raise BadRequest(f"part of {undone.operator} was already compensated: retry with --fresh to start it over")
        else:
            super().retry(job, fresh)

    def _is_undone(self, job: Job) -> bool:
        """Return True if a retry would rely on calls that have been compensated."""
        if job.compensated or not (job.flow and job.rewind):
            return job.compensated
        history = self.histories[job.id]
        raced = any(each.kind == "undo" for each in history.commands[job.rewind[1] :])
        return raced and any(isinstance(each, Memo) and each.kind == "compensation" for each in history)

    def _undone(self, job: Job) -> Job | None:
        """Return a run of that kind among a job and the descendants that its retry would continue."""
        if self._is_undone(job):
            return job
        if not job.flow:
            return None
        history = self.histories[job.id]
        events, commands = job.rewind or (None, None)
        settled = {each.target for each in history.events[:events]} | {
            each.target for each in history.commands[:commands]
        }
        calls = (self.all.get(each.run) for number, each in enumerate(history.commands) if number not in settled)
        return next(filter(None, (self._undone(each) for each in calls if each and each.failure)), None)

    def _requeue(self, job: Job, fresh: bool) -> None:
        if self._is_undone(job):
            self._abandon_journal(job)
            job.flow, job.compensated, job.steps = False, False, ()
        elif job.flow:
            history = self.histories[job.id]
            events, commands = job.rewind or (len(history.events), len(history.commands))
            history.replace(history.rewound(events, commands, self._time()))
            job.generation, job.fresh = job.generation + 1, fresh
        job.rewind, job.unwanted = None, False
        super()._requeue(job, fresh)


def _configure(child: Job, parent: Job, number: int, call: Command) -> None:
    options = call.options or CallOptions()
    child.command, child.undo, child.deadline = number, call.undo, options.deadline
    child.queue, child.queue_key = options.queue or DEFAULT_QUEUE, options.queue_key
    child.priority = parent.priority if options.priority is None else options.priority
    child.application = options.application or parent.application
