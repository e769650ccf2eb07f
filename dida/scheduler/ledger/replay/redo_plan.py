"""Decides what a redo changes in each workflow of a family, and refuses one whose outcome the user has not chosen."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from math import inf

from attrs import Factory, define

from dida.errors import BadRequest
from dida.protocols.wire.durable import MAX_LISTED_CALLS, Redo, RedoneCall, RedoPlan
from dida.protocols.wire.flows import Event
from dida.protocols.wire.live import FORMAT_9
from dida.scheduler.ledger.life.jobs import Jobs
from dida.scheduler.ledger.life.retries import Retries
from dida.scheduler.ledger.store.rows import ACTIVE, DONE, ENDED, PARKED, QUEUED, Job, Marker
from dida.scheduler.ledger.workflows.history import History
from dida.scheduler.ledger.workflows.revision import has_ended
from dida.scheduler.ledger.workflows.rewriting import obstacle_to_cut

MAX_NAMES = 5
"""The most signals or calls that a refusal names."""


@define
class Member:
    """What a redo changes in the history of one workflow."""

    job: Job
    history: History
    first: int
    """The number of the first command that may change."""
    forgotten: list[Marker] = Factory(list)
    skipped: list[Marker] = Factory(list)
    """The calls of the named tasks that another version of the code has executed."""
    inside: list[Marker] = Factory(list)
    """The successful child workflows that keep their results, although they have called one of the named tasks."""
    retried: list[int] = Factory(list)
    """The command numbers of the failed child workflows that continue, because the redo changes their histories."""
    dropped: set[str] = Factory(set)
    """The ids of the signals to drop."""
    first_wait: int | None = None
    """The number of the first command that has let time pass since the first redone call: a wait, or a child."""
    children: dict[int, Member] = Factory(dict)
    """The open and unsuccessful child workflows, by command number."""
    earlier_children: list[Member] = Factory(list)
    """The unsuccessful child workflows from before an earlier retry, which the workflow may still call again."""

    def family(self) -> Iterator[Member]:
        """Yield this workflow and its descendants."""
        yield self
        for child in (*self.children.values(), *self.earlier_children):
            yield from child.family()

    @property
    def has_changes(self) -> bool:
        """True if the redo changes this workflow's own history."""
        return bool(self.forgotten or self.dropped or self.retried)

    @property
    def has_changes_below(self) -> bool:
        """True if the redo changes the history of this workflow or of a descendant."""
        return any(each.has_changes for each in self.family())

    def ended_commands(self, is_retried: bool) -> set[int]:
        """Return the calls that the workflow has cancelled, and the waits that have ended before their time.

        If it `is_retried`, the commands that came after its failure do not count.
        """
        kept = self.job.rewind[1] if is_retried and self.job.rewind else None
        return {each.target for each in self.history.commands[:kept] if has_ended(each)}


class RedoPlanner:
    """Plans redos. It changes nothing."""

    def __init__(self, jobs: Jobs, retries: Retries) -> None:
        self._jobs = jobs
        self._histories = jobs.flows.histories
        self._retries = retries

    def plan(self, job: Job, request: Redo) -> Member:
        """Return the changes for a workflow and its descendants. Raises BadRequest or Unavailable."""
        self._check(job, request)
        root = self._find_calls(job, request)
        self._check_names(root, request)
        if not root.has_changes_below:
            return root

        began = min(self._first_began(each) for each in root.family())
        self._plan_signals(root, began, request)
        self._plan_retries(root, request)
        self._check_keys(root)
        if not (request.fresh and self._retries.would_start_over(job)):
            self._find_waits(root, began, is_retried=True)
        if root.first_wait is not None and not request.waits:
            names = [call.name for call in _after_waits(root)]
            calls = f", so {_listed(names)} may run at once" if names else ""
            raise BadRequest(
                f"run {job.id} has begun a sleep or a timeout since the first call to redo. The time that has passed"
                f" would count for the new result{calls}: add --waits keep to accept that"
            )
        return root

    def _check(self, job: Job, request: Redo) -> None:
        if self._jobs.format < FORMAT_9:
            raise BadRequest(f"--redo needs ledger format {FORMAT_9}: upgrade all schedulers and workers first")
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

    def _check_names(self, root: Member, request: Redo) -> None:
        """Refuse a redo that matches no call, or that has a name which matches none and may be misspelled."""
        calls = (call for each in root.family() for call in (*each.forgotten, *each.skipped))
        matched = {name for call in calls for name in call.name.split()}
        declared, id = self._jobs.environment.catalog.declared, root.job.id
        for task in request.tasks:
            if task not in matched and not (matched and declared.listed(task, self._jobs.code).is_complete):
                raise BadRequest(
                    f"run {id} has no call of {task} to redo: see dida show {id}. If the call is inside a"
                    " successful child workflow, name that workflow. If it is yet to come, use dida upgrade"
                )

    def _check_keys(self, root: Member) -> None:
        """Refuse a redo if a call that may run again needs a queue key of a child that is held until it has ended."""
        members = list(root.family())
        held = {
            each.job: None
            for member in members
            for number, child in member.children.items()
            if number >= member.first
            for each in child.family()
            if each.job.queue_key and each.job.began and each.job.phase not in ENDED
        }
        calls = (call for member in members for _, call in member.history.calls(member.first)) if held else ()
        for job in filter(None, (self._jobs.get(call.id) for call in calls)):
            if job.queue_key and job.phase in ENDED and (backlog := self._jobs.backlogs.get(job.queue)):
                holders = backlog.holders(job, filter(held.__contains__, backlog.holding(job.queue_key)))
                if holders and len(holders) >= backlog.settings.per_key:
                    raise BadRequest(
                        f"{job.operator} would wait forever for key {job.queue_key} in queue {job.queue}, which"
                        f" {holders[0].operator} ({holders[0].id}) holds: redo run {root.job.id} once that has ended"
                    )

    def _busy_member(self, job: Job) -> Job | None:
        """Return a run in a workflow's family that has begun some work and has not finished it, or None."""
        if job.cancelling or job.undoing:
            return job
        if job.parent and job.phase == QUEUED and not job.began:
            return None
        if not (job.flow and job.phase in (*ACTIVE, PARKED)) or self._histories[job.id].proposed is not None:
            return job
        return next(filter(None, map(self._busy_member, self._jobs.families.children_of(job))), None)

    # --- calls ----------------------------------------------------------------------------------

    def _find_calls(self, job: Job, request: Redo) -> Member:
        history = self._histories[job.id]
        member = Member(job, history, len(history.commands))
        for number, call in _calls_of(history):
            child = self._jobs.all.get(call.id)
            is_open = child is not None and child.phase not in ENDED
            if not is_open and not set(request.tasks).isdisjoint(call.name.split()):
                recorded = None if number is None else history.commands[number].code
                if not request.version or self._was_executed_by(request.version, child, recorded):
                    member.forgotten.append(call)
                    member.first = member.first if number is None else min(member.first, number)
                    continue
                member.skipped.append(call)

            if child is not None and child.flow and child.phase != DONE and not child.compensated:
                found = self._find_calls(child, request)
                if number is None:
                    member.earlier_children.append(found)
                else:
                    member.children[number] = found
            elif number is not None and self._has_such_call(call.id, request):
                member.inside.append(call)
        return member

    def _has_such_call(self, run: str, request: Redo) -> bool:
        """Return True if an ended child workflow, or a descendant, has a call like those that are to be redone."""
        history = self._jobs.history_of(run)
        for _, call in history.calls() if history else ():
            is_named = not set(request.tasks).isdisjoint(call.name.split())
            if is_named and not request.version:
                return True
            if is_named and self._was_executed_by(request.version, self._jobs.get(call.id), None):
                return True
            if self._has_such_call(call.id, request):
                return True
        return False

    def _was_executed_by(self, version: str, call: Job | None, recorded: str | None) -> bool:
        """Return True if a version of the code may have had a part in a call's outcome.

        If the call's run is no longer kept, only the version that an earlier redo has `recorded` for it is known.
        """
        if call is None:
            return recorded in (None, version)
        has_several_parts = len(call.operators) > 1 or call.id in self._histories
        return call.code == version or (has_several_parts and version in call.earlier_codes)

    def _first_began(self, member: Member) -> float:
        """Return when a workflow first called one of the forgotten tasks, also before an earlier redo, or infinity."""
        names = {call.name for call in member.forgotten}
        skipped = {call.id for call in member.skipped}
        calls = (each for each in member.history.commands if each.kind == "call" and each.run not in skipped)
        times = [each.time for each in calls if each.name in names]
        for call in member.history.earlier():
            if call.name in names and call.cause != "amended":  # its place still has its time
                child = self._jobs.get(call.id)
                times.append(child.start if child else -inf)
        return min(times, default=inf)

    def _plan_retries(self, member: Member, request: Redo) -> None:
        """Find the failed children that must continue, and the signals that cannot be dropped. Raises BadRequest."""
        history = member.history
        for child in (*member.children.values(), *member.earlier_children):
            self._plan_retries(child, request)

        cancelled = member.ended_commands(is_retried=True)
        for number, child in member.children.items():
            if child.job.phase in ENDED and child.has_changes_below and number not in cancelled:
                member.retried.append(number)
                member.first = min(member.first, number)
                if not request.fresh:
                    self._retries.check_calls(child.job, request.continue_)

        reads = (at for at, each in enumerate(history.commands) if each.kind == "take" and each.name in member.dropped)
        if (first_read := next(reads, None)) is None:
            return
        member.first = min(member.first, first_read)
        if not request.fresh and (why := obstacle_to_cut(history, first_read)):
            raise BadRequest(
                f"the signals that {member.job.operator} has read cannot be dropped, because {why}:"
                " use --signals keep, or start a new run"
            )

    # --- signals --------------------------------------------------------------------------------

    def _plan_signals(self, root: Member, began: float, request: Redo) -> None:
        """Refuse, keep or drop the signals and requests that have arrived since `began`."""
        names: list[str] = []
        for member in root.family():
            signals = list(_signals_since(member, began))
            names += (signal.name for signal in signals)
            if request.signals == "drop":
                member.dropped.update(signal.id for signal in signals)

            forgotten = {call.id for call in member.forgotten}
            continued = {child.job.id for child in (*member.children.values(), *member.earlier_children)}
            for call in _ended_since(member.history, began):
                read = [] if call.id in continued else list(self._read_by(call, member.job, began))
                names += read
                if read and request.signals == "drop" and call.id not in forgotten:
                    raise BadRequest(
                        f"{call.name} has received {read[0]} and ended, so that cannot be dropped:"
                        f" add --redo {call.name}, or use --signals keep"
                    )

        if names and not request.signals:
            raise BadRequest(
                f"run {root.job.id} has received {_listed(names)} since the first call to redo, perhaps to approve its"
                " result: add --signals drop to wait for new ones, or --signals keep to use them again"
            )

    def _read_by(self, call: Marker, caller: Job, began: float) -> Iterator[str]:
        """Yield the names of the signals that an ended child workflow or its own children have got since `began`."""
        job, history = self._jobs.all.get(call.id), self._histories.get(call.id)
        if job is None and self._is_flow(call, caller):
            yield f"any signal to {call.name} (whose run is no longer kept)"
        if job is None or history is None or job.ended < began:
            return
        yield from (history.names[id] for id in history.carried)
        yield from (each.name for each in history.events if each.kind == "signal" and each.time >= began)
        for each in _ended_since(history, began):
            yield from self._read_by(each, job, began)

    def _is_flow(self, call: Marker, caller: Job) -> bool:
        declared, versions = self._jobs.environment.catalog.declared, {caller.code or "", self._jobs.code}
        return any(declared.listed(name, version).is_flow for name in call.name.split() for version in versions)

    # --- waits ----------------------------------------------------------------------------------

    def _find_waits(self, member: Member, began: float, is_retried: bool) -> None:
        """Set `first_wait` in a workflow and its descendants. If it has failed, `is_retried` says that it continues."""
        job, history = member.job, member.history
        events, commands = job.rewind if is_retried and job.rewind else (len(history.events), len(history.commands))
        ended = member.ended_commands(is_retried)
        ended.update(each.target for each in history.events[events : events + 1] if each.kind == "timeout")  # anew
        settled = {each.target for each in history.events[:events]}.difference(member.retried)
        forgotten = {call.id for call in member.forgotten}
        changed = [number for number, child in member.children.items() if child.has_changes_below]
        if member.forgotten:
            changed.append(member.first)
        cause = min(changed, default=None)

        waits = []
        for number, command in enumerate(history.commands[:commands]):
            if number in ended or command.run in forgotten:
                continue
            if child := member.children.get(number):
                self._find_waits(child, began, is_retried=number not in settled)
                has_waited = child.first_wait is not None
            elif command.kind == "call":
                has_waited = self._has_waited(command.run, began)
            elif cause is None:
                has_waited = bool(command.until) and command.time >= began
            else:
                has_waited = bool(command.until) and (number > cause or command.time > began)
            if has_waited:
                waits.append(number)
        member.first_wait = min(waits, default=None)

    def _has_waited(self, run: str, began: float) -> bool:
        """Return True if a wait has begun since `began` and run out, in an ended child workflow or its children."""
        if (history := self._histories.get(run)) is None:
            return False
        ended = {each.target for each in history.commands if has_ended(each)}
        for number, command in enumerate(history.commands):
            if command.until and command.time >= began and number not in ended:
                return True
            if command.kind == "call" and self._has_waited(command.run, began):
                return True
        return False


def _calls_of(history: History) -> Iterator[tuple[int | None, Marker]]:
    """Yield a workflow's calls with their command numbers, and then the reusable ones from before a retry."""
    yield from history.calls()
    yield from ((None, marker) for marker in history.kept.calls())


def _ended_since(history: History, began: float) -> Iterator[Marker]:
    """Yield a workflow's calls, apart from those that are known to have ended before `began`."""
    earlier = {each.target for each in history.events if each.time < began}
    earlier.update(each.target for each in history.commands if has_ended(each) and each.time < began)
    return (call for number, call in _calls_of(history) if number not in earlier)


def _signals_since(member: Member, began: float) -> Iterator[Event]:
    """Yield the signals of a workflow that has not succeeded, read or not, that have arrived since `began`."""
    history = member.history
    first = min([member.first, *member.children])
    causes = {each.name for each in history.commands[:first] if each.kind == "take" and each.time <= began}
    forgotten = {call.id for call in member.forgotten}
    # The order holds even if the clocks of two leaders have differed, but a restart's inbox may have changed it.
    is_in_order = history.start is None or history.start.name != "restart"
    is_after_result = False
    for event in (*history.events, *history.inbox.signals.values()):
        if event.kind == "result" and history.commands[event.target].run in forgotten:
            is_after_result = is_in_order
        elif event.kind == "signal" and (is_after_result or event.time >= began) and event.id not in causes:
            yield event


def _after_waits(root: Member) -> Iterator[Marker]:
    """Yield the calls that came after a workflow's `first_wait`, in all of a family."""
    for member in root.family():
        if member.first_wait is not None:
            yield from (call for _, call in member.history.calls(member.first_wait + 1))


def _listed(names: Iterable[str]) -> str:
    distinct = list(dict.fromkeys(names))
    listed = ", ".join(name[:150] for name in distinct[:MAX_NAMES])
    return f"{listed} and others" if len(distinct) > MAX_NAMES else listed


def described(root: Member) -> RedoPlan:
    """Return the reply that describes a planned redo."""
    members = list(root.family())
    redone = [call for each in members for call in each.forgotten]
    forgotten = {call.id for call in redone}
    later = [call for each in members for _, call in each.history.calls(each.first) if call.id not in forgotten]
    at_once = list(_after_waits(root))
    return RedoPlan(
        run=root.job.id,
        redone=_first_of(redone),
        redone_total=len(redone),
        later=_first_of(later),
        later_total=len(later),
        dropped_signals=sum(len(each.dropped) for each in members),
        at_once=_first_of(at_once),
        at_once_total=len(at_once),
        inside=_first_of([call for each in members for call in each.inside]),
    )


def _first_of(calls: list[Marker]) -> list[RedoneCall]:
    return [RedoneCall(call.id, call.name[:200]) for call in calls[:MAX_LISTED_CALLS]]
