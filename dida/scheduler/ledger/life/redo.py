"""Makes a workflow repeat calls whose results were wrong.

A redo cuts each affected history back to the first such call. The later calls stay as markers, as after any retry, so
the replay reuses those whose input is unchanged. The redone calls are marked as spent, and are made anew.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from math import inf

from attrs import Factory, define

from dida.errors import BadRequest
from dida.protocols.wire.durable import MAX_LISTED_CALLS, Redo, RedoneCall, RedoPlan
from dida.protocols.wire.flows import Event
from dida.protocols.wire.live import NEW_RULES
from dida.scheduler.ledger.life.jobs import Jobs
from dida.scheduler.ledger.life.retries import SUPERSEDED, Retries, is_among
from dida.scheduler.ledger.store.rows import ACTIVE, DONE, ENDED, PARKED, Job, Marker
from dida.scheduler.ledger.workflows.history import History

MAX_NAMED_SIGNALS = 5
_HELD = "was called before its workflow was redone, and has not been called again: cancel it if it is no longer needed"


@define
class _Cut:
    """What a redo changes in the history of one workflow."""

    job: Job
    history: History
    commands: int
    """The number of the first command that is removed."""
    events: int
    forgotten: list[Marker] = Factory(list)
    later: list[Marker] = Factory(list)
    """The calls after the cut that are not forgotten."""
    dropped: set[str] = Factory(set)
    """The ids of the signals to drop."""
    children: dict[int, _Cut] = Factory(dict)
    """The open and unsuccessful child workflows, by command number."""
    earlier_children: list[_Cut] = Factory(list)
    """Those from before an earlier retry, which the workflow may still call again."""

    def family(self) -> Iterator[_Cut]:
        yield self
        for child in (*self.children.values(), *self.earlier_children):
            yield from child.family()

    @property
    def has_changes(self) -> bool:
        return bool(self.forgotten or self.dropped) or self.commands < len(self.history.commands)


class Redoing:
    """Checks and carries out `redo` requests."""

    def __init__(self, jobs: Jobs, retries: Retries) -> None:
        self._jobs = jobs
        self._flows = jobs.flows
        self._retries = retries

    def preview(self, job: Job, request: Redo) -> RedoPlan:
        """Return what a redo would do. Raises BadRequest or Unavailable if it would be refused."""
        return _described(job, self._plan(job, request))

    def redo(self, job: Job, request: Redo) -> RedoPlan:
        """Redo a workflow's calls, and return which. If it raises an error, nothing has changed."""
        root = self._plan(job, request)
        plan = _described(job, root)
        if job.phase in ENDED:
            for cut in root.family():
                self._cut(cut, request.fresh)
            self._retries.retry(job, request.fresh)
        else:
            self._replay(root, request.fresh, is_held=False)
        return plan

    # --- planning -------------------------------------------------------------------------------

    def _plan(self, job: Job, request: Redo) -> _Cut:
        self._check(job, request)
        root = self._find_calls(job, request.tasks)
        forgotten = [call for cut in root.family() for call in cut.forgotten]
        for task in request.tasks:
            if not any(task in call.name.split() for call in forgotten):
                raise BadRequest(
                    f"run {job.id} has no call of {task} to redo: see dida show {job.id}."
                    " For a call inside a successful child workflow, name that workflow"
                )

        began = min(self._first_began(cut) for cut in root.family())
        self._plan_signals(root, began, request)
        self._settle(root, request)
        return root

    def _check(self, job: Job, request: Redo) -> None:
        if self._jobs.format < NEW_RULES:
            raise BadRequest(f"--redo needs ledger format {NEW_RULES}: upgrade all schedulers and workers first")
        if job.parent:
            raise BadRequest(f"run {job.id} is a call of the flow {job.parent}: redo that")
        if job.phase == DONE or job.compensated or job.id in self._jobs.compensations.failed:
            state = "is done" if job.phase == DONE else "was compensated"
            raise BadRequest(f"run {job.id} {state}, so nothing in it can be redone: start a new run")
        if not job.flow:
            raise BadRequest(f"run {job.id} is not in a workflow, so it has no calls to redo: retry it without --redo")
        if job.phase in ENDED:
            self._retries.check(job, request.fresh, request.continue_)
        elif (busy := self._busy_member(job)) is not None:
            state = "is being cancelled" if busy.cancelling else f"is {busy.phase}"
            raise BadRequest(f"{busy.operator} ({busy.id}) {state}: redo run {job.id} once it only waits, or has ended")

    def _busy_member(self, job: Job) -> Job | None:
        """Return an open run in a workflow's family that is doing work or queued for it, or None."""
        is_idle = job.flow and job.phase in (*ACTIVE, PARKED) and not (job.cancelling or job.undoing)
        if not is_idle or self._flows.histories[job.id].proposed is not None:
            return job
        return next(filter(None, map(self._busy_member, self._jobs.families.children_of(job))), None)

    def _find_calls(self, job: Job, tasks: tuple[str, ...]) -> _Cut:
        history = self._flows.histories[job.id]
        cut = _Cut(job, history, len(history.commands), len(history.events))
        for number, call in _calls_of(history):
            child = self._jobs.all.get(call.id)
            is_open = child is not None and child.phase not in ENDED
            if not is_open and not set(tasks).isdisjoint(call.name.split()):
                cut.forgotten.append(call)
                if number is not None:
                    cut.commands = min(cut.commands, number)
            elif child is not None and child.flow and child.phase != DONE and not child.compensated:
                found = self._find_calls(child, tasks)
                if number is None:
                    cut.earlier_children.append(found)
                else:
                    cut.children[number] = found
        return cut

    def _first_began(self, cut: _Cut) -> float:
        """Return when a workflow first called one of the forgotten tasks, also before an earlier redo, or infinity."""
        names = {call.name for call in cut.forgotten}
        times = [each.time for each in cut.history.commands if each.kind == "call" and each.name in names]
        for call in cut.history.earlier():
            if call.name in names:
                child = self._jobs.get(call.id)
                times.append(child.start if child else -inf)
        return min(times, default=inf)

    def _plan_signals(self, root: _Cut, began: float, request: Redo) -> None:
        """Refuse, keep or drop the signals and requests that have arrived since `began`."""
        names: dict[str, None] = {}
        for cut in root.family():
            for signal in _signals_since(cut, began):
                names[signal.name] = None
                if request.signals == "drop":
                    _drop(cut, signal)
            forgotten = {call.id for call in cut.forgotten}
            for _, call in _calls_of(cut.history):
                if call.kind != "result" and call.id not in forgotten:
                    continue
                read = list(self._read_by(call.id, began))
                names.update(dict.fromkeys(read))
                if read and request.signals == "drop" and call.id not in forgotten:
                    raise BadRequest(
                        f"{call.name} has read the signal {read[0]} and succeeded, so that cannot be dropped:"
                        f" add --redo {call.name}, or use --signals keep"
                    )

        if names and not request.signals:
            listed = ", ".join(name[:100] for name in list(names)[:MAX_NAMED_SIGNALS])
            more = " and others" if len(names) > MAX_NAMED_SIGNALS else ""
            raise BadRequest(
                f"run {root.job.id} has received {listed}{more} since the first call to redo, perhaps to approve its"
                " result: add --signals drop to wait for new ones, or --signals keep to use them again"
            )

    def _read_by(self, run: str, began: float) -> Iterator[str]:
        """Yield the names of the signals that an ended child workflow or its own children have got since `began`."""
        history, job = self._flows.histories.get(run), self._jobs.all.get(run)
        if history is None or job is None or job.ended < began:
            return
        yield from (history.names[id] for id in history.carried)
        yield from (each.name for each in history.events if each.kind == "signal" and each.time >= began)
        for _, call in history.calls():
            yield from self._read_by(call.id, began)

    def _settle(self, cut: _Cut, request: Redo) -> None:
        """Find the point to which each history is cut back. Raises BadRequest."""
        job, history = cut.job, cut.history
        for child in cut.earlier_children:
            self._settle(child, request)
        for number, child in cut.children.items():
            self._settle(child, request)
            if child.job.phase in ENDED and any(each.has_changes for each in child.family()):
                cut.commands = min(cut.commands, number)
        if not cut.has_changes:
            return

        if job.rewind is not None:
            cut.events, cut.commands = min(cut.events, job.rewind[0]), min(cut.commands, job.rewind[1])
        outcomes = (number for number, event in enumerate(history.events) if event.target >= cut.commands)
        cut.events = min(cut.events, next(outcomes, cut.events))
        if history.has_undone(cut.commands) and not (request.fresh and self._retries.would_start_over(job)):
            raise BadRequest(f"part of {job.operator} was compensated after the first call to redo: start a new run")

        forgotten = {call.id for call in cut.forgotten}
        cut.later = [call for _, call in history.calls(cut.commands) if call.id not in forgotten]
        failed = {event.id for event in history.events[cut.events :] if event.kind == "error"} - forgotten
        for call in filter(None, map(self._jobs.all.get, sorted(failed))):
            if not request.fresh:  # the replay retries it, even if the workflow had caught its error
                self._retries.check_calls(call, request.continue_)

    # --- changing -------------------------------------------------------------------------------

    def _cut(self, cut: _Cut, fresh: bool) -> None:
        job = cut.job
        if not cut.has_changes or (fresh and self._retries.would_start_over(job)):
            return
        self._flows.supersede(job, job.stream_before, cut.events)
        is_cleanup = partial(is_among, job.cleanup or ())
        forgotten = {call.id for call in cut.forgotten}
        cut.history.redo(cut.events, cut.commands, self._flows.now(), is_cleanup, forgotten, cut.dropped)
        job.generation += 1
        job.rewind, job.cleanup, job.planned = None, None, ()
        self._jobs.table.put(job)

    def _replay(self, cut: _Cut, fresh: bool, is_held: bool) -> None:
        """Cut the histories of a family, and replay its open workflows on the current code.

        An open child that lies behind the cut is parked until it is called again. Otherwise it could go on with an
        input that came from a wrong result.
        """
        job = cut.job
        is_open = job.phase not in ENDED
        if is_open:
            self._flows.suspend(job)
        self._cut(cut, fresh)
        if is_open:
            if fresh:
                self._retries.let_start_over(job)
            if is_held:
                self._flows.park(job, _HELD, SUPERSEDED)
            else:
                self._retries.resume(job, fresh)
            self._flows.launch(job)

        for number, child in cut.children.items():
            self._replay(child, fresh, is_held or number >= cut.commands)
        for child in cut.earlier_children:
            self._replay(child, fresh, is_held=True)


def _calls_of(history: History) -> Iterator[tuple[int | None, Marker]]:
    """Yield a workflow's calls with their command numbers, and then the reusable ones from before a retry."""
    yield from history.calls()
    yield from ((None, marker) for markers in history.spare.values() for marker in markers)


def _signals_since(cut: _Cut, began: float) -> Iterator[Event]:
    """Yield the signals of a workflow that has not succeeded, read or not, that have arrived since `began`."""
    history = cut.history
    first = min([cut.commands, *cut.children])
    causes = {each.name for each in history.commands[:first] if each.kind == "take" and each.time <= began}
    forgotten = {call.id for call in cut.forgotten}
    # The order holds even if the clocks of two leaders have differed, but a restart's inbox may have changed it.
    is_in_order = history.start is None or history.start.name != "restart"
    is_after_result = False
    for event in (*history.events, *history.inbox.signals.values()):
        if event.kind == "result" and history.commands[event.target].run in forgotten:
            is_after_result = is_in_order
        elif event.kind == "signal" and (is_after_result or event.time >= began) and event.id not in causes:
            yield event


def _drop(cut: _Cut, signal: Event) -> None:
    """Plan to drop a signal, and to cut the history back to before anything that may have followed from it."""
    history = cut.history
    if not cut.dropped and signal.id not in history.inbox.signals:  # the others have come later
        cut.events = min(cut.events, history.events.index(signal))
        later = (number for number, each in enumerate(history.commands) if each.time >= signal.time)
        cut.commands = min(cut.commands, next(later, cut.commands))
    cut.dropped.add(signal.id)


def _described(job: Job, root: _Cut) -> RedoPlan:
    cuts = list(root.family())
    redone = [RedoneCall(call.id, call.name[:200]) for cut in cuts for call in cut.forgotten]
    later = [RedoneCall(call.id, call.name[:200]) for cut in cuts for call in cut.later]
    dropped = sum(len(cut.dropped) for cut in cuts)
    return RedoPlan(job.id, redone[:MAX_LISTED_CALLS], len(redone), later[:MAX_LISTED_CALLS], len(later), dropped)
