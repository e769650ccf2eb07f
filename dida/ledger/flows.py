"""Flows in the ledger: their commands become children, timers and compensations, whose ends become events."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from functools import partial

from msgspec import Struct

from dida.chains.records import Step
from dida.chains.run_ids import computed
from dida.chains.texts import MAX_TRACE, bounded
from dida.errors import BadRequest, Unavailable
from dida.functions.signature import Input
from dida.functions.warnings import MAX_WARNINGS
from dida.ledger.families import Families
from dida.ledger.history import History, digest, spellings
from dida.ledger.inbox import number_of
from dida.ledger.jobs import NO_QUEUE
from dida.ledger.retries import START_OVER, RetryCheck, is_cleanup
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
    Failure,
    HeldSignal,
    Job,
    Marker,
    PendingCompensation,
    RecordedCommand,
    Segment,
)
from dida.wire.flows import MAX_BYTES, CallOptions, Command, Event, Turned

ACTIVE = (RUNNING, WAITING)
MAX_DEPTH = 100
MAX_CHILDREN = 1_000_000
"""By how many runs the children of flows may exceed the backlog's limit."""
FORCE_AFTER = 10.0
"""Seconds after which a second cancellation ends a flow without asking its code."""
TOO_LONG = (
    f"has reached the limit of its history ({MAX_BYTES >> 20} MiB): use flow.restart or child flows, or pass less data"
)
IDLE_RETRY = "; the retry only replayed its history: fix the code, or start it over with dida retry --fresh"
CAUSED = "The failure of that call caused the following exception:"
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
        for row in sorted(self.table[HeldSignal].values(), key=number_of):
            if history := self.histories.get(row.id.rpartition("/")[0]):
                history.inbox.load(row)
            else:  # a leader of release 0.2, which knows no such rows, has dropped the run
                self.table.remove(row)
        self._retries = RetryCheck(self.all, self.histories)
        self.runnable: OrderedDict[Job, None] = OrderedDict()
        self.sessions: dict[Job, Session] = {}
        self.refusals: dict[Job, str] = {}
        """Why a worker has refused the last turn of a flow."""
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
            if (history.inbox or history.overdue) and history.seen == len(history.events):
                self._admit(job, history)
            if due := history.seen < len(history.events):
                self.runnable[job] = None
            if history.seen:
                self.backlogs[job.queue].running.discard(job)
            job.phase = RUNNING if due or job.id in self.children else WAITING

    def _admit(self, job: Job, history: History) -> None:
        """Give a flow the oldest held signal that it waits for. If there is none, its overdue waits may end."""
        if signal := history.inbox.take(each.name for each in history.open.values() if each.kind == "wait"):
            history.append(signal)
            return
        overdue, history.overdue = history.overdue, ()
        self._timers.update((history.open[each].until, job.id, each) for each in overdue if each in history.open)

    def launch(self, job: Job, inherited: bool = False) -> None:
        if job.phase in (PARKED, COMPENSATING):
            self.backlogs[job.queue].running.discard(job)
        if job.phase == COMPENSATING:
            return
        if not job.flow and (inherited or not self.around.catalog.is_flow(job.operator, job.code or "")):
            super().launch(job, inherited)
            return
        if not job.flow:
            self.labels.on_end(job)
            self._start(job)
        self._timers.update(self._timers_of(job))
        self.review(job)

    def _start(self, job: Job, input: Input | None = None, again: bool = False) -> None:
        """Give a flow an empty history. `input`: of a restart. `again`: by a retry, so its calls stay visible."""
        history = self._history(job)
        earlier = history.superseded() if again or (history.start is None and input is None) else []
        job.flow, job.generation, job.fresh, job.idle_retry = True, job.generation + 1, False, False
        start = Event(
            "start",
            self._time(),
            value=input.text if input else "",
            name="restart" if input else "",
            id=f"{job.id}/{job.generation}",
            semantics=self.around.catalog.common_semantics(),
            form=input.form if input else job.call.form if job.call and not job.steps else "",
        )
        history.replace([*history.carried_over(), *earlier, start])
        self.table.put(job)

    def restart(self, job: Job, input: Input | None = None) -> None:
        """Let a flow begin again with an input; or for a retry, with the one that it last began with."""
        self._suspend(job)
        self._start(job, input or self.input_of(job), again=input is None)
        self._disown_all(job)
        self.launch(job)

    def input_of(self, job: Job) -> Input:
        """Return the input of a flow's current history."""
        start = self.histories[job.id].start
        text = start.value if start and start.name else job.steps[-1].output if job.steps else job.input
        return Input(text, start.form if start else "")

    def _timers_of(self, job: Job) -> list[tuple[float, str, int]]:
        waits = [(each.until, job.id, number) for number, each in self.histories[job.id].open.items() if each.until]
        return [*waits, (job.began + job.deadline, job.id, _DEADLINE)] if job.deadline else waits

    def _suspend(self, job: Job) -> None:
        for timer in (*self._timers_of(job), (0.0, job.id, _OVERFLOW)):
            self._timers.discard(timer)
        self.refusals.pop(job, None)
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
        elif (history := self.histories[id]).inbox.has(history.commands[number].name, before=time):
            history.overdue += (number,)
            self.review(job)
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
            job.rewind, job.cleanup, job.planned = command.rewind, command.cleanup, command.planned
            self._end(job, CANCELLED)
        elif command.kind == "restart":
            self.restart(job, Input(command.value, command.call.form if command.call else ""))
        elif command.kind == "raise" and job.idle_retry and job.fresh and not job.cancelling:
            self.restart(job)
        elif command.kind == "raise":
            job.rewind, job.cleanup, job.planned = command.rewind, command.cleanup, command.planned
            job.failure = self._failure(job, command, worker)
            self._end(job, FAILED)
        elif history.bytes > MAX_BYTES:
            self.fail(job, TOO_LONG)
        else:
            self._issue(job, history, command)

    def _failure(self, job: Job, end: Command, worker: str) -> Failure:
        """Return why a flow has raised. The traceback of a failed call that is the cause goes before its own."""
        trace, call = end.trace, self.all.get(end.name)
        if call is not None and call.failure is not None:
            cause = "\n".join(filter(None, (f"run {call.id}: {call.failure.reason}", call.failure.traceback)))
            trace = f"{bounded(cause, 4 * MAX_TRACE)}\n\n{CAUSED}\n\n{trace}"
        return Failure(f"{job.operator} {end.value}{IDLE_RETRY * job.idle_retry}", worker, "", trace, end.error)

    def note(self, job: Job, turned: Turned) -> None:
        """Record what a turn has found besides its commands."""
        for number, defaults in turned.defaults:
            self.histories[job.id].keep_defaults(number, defaults)
        self._warn(job, turned.warnings)

    def _warn(self, job: Job, new: Iterable[str]) -> None:
        warnings = tuple(dict.fromkeys([*job.warnings, *new]))[:MAX_WARNINGS]
        if warnings != job.warnings:
            job.warnings = warnings
            self.table.put(job)

    def _progress(self, job: Job) -> None:
        if job.idle_retry:
            job.idle_retry = False
            self.table.put(job)

    def _issue(self, job: Job, history: History, it: Command) -> None:
        self._progress(job)
        number, now, options = len(history.commands), self._time(), it.options or CallOptions()
        value = it.value if it.kind == "take" else digest(it.value)
        known = spellings(it) if history.spare and it.kind == "call" else ()
        spare = next((marker for each in known for marker in history.spare.get((it.name, each), ())), None)
        value = spare.input if spare else value
        run = computed(f"{job.id} {job.generation} {number}", "", (), "") if it.kind in ("call", "owe") else ""
        until = 0.0 if it.seconds is None else now + it.seconds
        history.append(RecordedCommand(it.kind, now, it.name, value, spare.id if spare else run, it.target, until))
        if spare and spare.kind == "failure":
            self.call_again(job, number, it)
        elif spare:
            self._record(job, Event("result", now, number, spare.value))
        elif it.kind == "call":
            child = Job(run, it.value, tuple(it.name.split()), not_before=now + options.delay if options.delay else 0.0)
            _configure(child, job, number, it)
            self._call(job, child)
        elif it.kind == "owe":
            self._owe(
                job, run, PendingCompensation(run, it.name, it.value, options.queue, options=it.options, call=it.call)
            )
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
        self._progress(job)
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
            self.histories[parent.id].append(
                Marker("compensation", child.id, child.operator, input=digest(child.input))
            )

    def _on_child(self, parent: Job, child: Job) -> None:
        history, number = self._history(parent), child.command
        if child.warnings:
            self._warn(parent, child.warnings)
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

    def signal(self, job: Job, name: str, value: str, key: str) -> str:
        """Deliver a signal, once for each name and idempotency key, and return its id. Raises BadRequest."""
        history, code = self.histories.get(job.id), self.code if job.code is None else job.code
        id = history.signal_id(key, name) if history else key
        if history and history.has_signal(id):
            return id
        if job.phase in (*ENDED, COMPENSATING):
            raise BadRequest(f"run {job.id} has already ended ({job.phase}), so it takes no signals")
        if not job.flow and all(self.around.catalog.is_flow(each, code) is False for each in job.operators):
            raise BadRequest(f"run {job.id} is not a flow, so it takes no signals")
        if history and history.bytes + history.inbox.bytes + len(value) > 0.9 * MAX_BYTES:
            raise BadRequest(f"run {job.id} {TOO_LONG}")
        if self.halted:
            raise Unavailable("the storage is full, so it takes no signals: delete records, or raise --max-memory")
        signal = Event("signal", self._time(), -1, value, name, id)
        (history.inbox.add if history and history.inbox else self._history(job).append)(signal)
        self.review(job)
        return id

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
                job.rewind, job.cleanup = (number, len(history.commands)), ()
        self._end(job, CANCELLED)

    def _end(self, job: Job, phase: str) -> None:
        if job.flow:
            self._suspend(job)
        super()._end(job, phase)

    def _retain(self, job: Job) -> None:
        if job.id in self.unpaid or (job.undoing and job.failure):
            self.retention.hold(job)
        else:
            history = self.histories.get(job.id)
            self.retention.add(job, history.bytes + history.inbox.bytes if history else 0)

    def _dropped(self, job: Job) -> None:
        super()._dropped(job)
        if history := self.histories.pop(job.id, None):
            history.replace(())
            history.inbox.clear()

    def check_retry(self, job: Job, fresh: bool, continue_: bool = False) -> None:
        if job.phase == PARKED:
            return
        if job.parent and not job.undoing:
            raise BadRequest(f"run {job.id} is a call of the flow {job.parent}: retry that")
        if self._only_compensates(job):
            self._failed_compensations(job)
            return
        super().check_retry(job, fresh)
        if not fresh and (refusal := self._retries.refusal(job, continue_)):
            raise BadRequest(refusal)

    def _only_compensates(self, job: Job) -> bool:
        return job.phase in ENDED and (job.compensated or job.id in self.unpaid)

    def retry(self, job: Job, fresh: bool) -> None:
        if job.phase == PARKED:
            job.code, job.failure, job.fresh = self.code, None, fresh
            self._enter(job, RUNNING)
            self.histories[job.id].mark_seen(0)
            self.review(job)
        elif self._only_compensates(job):
            self._retry_compensations(job, fresh)
        else:
            for each in list(filter(self._retries.cleanup, self._retries.resumed(job))) if fresh else ():
                each.rewind = START_OVER
                self.table.put(each)
            super().retry(job, fresh)

    def _requeue(self, job: Job, fresh: bool) -> None:
        if self._retries.is_undone(job):
            self._abandon_journal(job)
            if history := self.histories.get(job.id):
                history.replace([*history.carried_over(), *history.superseded()])
            job.flow, job.compensated, job.steps = False, False, ()
        elif job.flow and job.rewind == START_OVER:
            self._start(job, self.input_of(job), again=True)
        elif job.flow:
            history = self.histories[job.id]
            events, commands = job.rewind or (len(history.events), len(history.commands))
            history.replace(history.rewound(events, commands, self._time(), partial(is_cleanup, job)))
            job.generation, job.fresh, job.idle_retry = job.generation + 1, fresh, job.rewind is None
        job.rewind, job.cleanup, job.planned, job.unwanted = None, None, (), False
        super()._requeue(job, fresh)


def _configure(child: Job, parent: Job, number: int, call: Command) -> None:
    options = call.options or CallOptions()
    child.command, child.undo, child.deadline, child.delay = number, call.undo, options.deadline, options.delay
    child.call, child.undo_call = call.call, call.undo_call
    child.queue, child.queue_key = options.queue or DEFAULT_QUEUE, options.queue_key
    child.priority = parent.priority if options.priority is None else options.priority
    child.application = options.application or parent.application
