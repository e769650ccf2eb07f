"""Replays a redone workflow against its whole history, and amends that history in place.

Events keep their order and their times, so the flow decides everything as before, unless a result has changed. A call
that must run again leaves a `pending` event where its outcome was. The replay stops there until the new outcome has
taken that place. No outcome is sent before its call has been compared, since the call may get another input.

The redo ends when the flow has repeated all its commands, or makes one of another kind than before. In the second case
the rest of the history is cut off. This replay only compares, so an ordinary one follows, which stores the outputs.
"""

from __future__ import annotations

from collections import deque
from itertools import islice

from dida.errors import BadRequest
from dida.protocols.wire.flows import PAGE_ITEMS, Command, Event
from dida.scheduler.ledger.life import holds
from dida.scheduler.ledger.life.jobs import Jobs
from dida.scheduler.ledger.life.retries import Retries
from dida.scheduler.ledger.replay.commands import Commands
from dida.scheduler.ledger.store.rows import ENDED, Job
from dida.scheduler.ledger.workflows.differences import difference, digest, spellings
from dida.scheduler.ledger.workflows.flows import Session
from dida.scheduler.ledger.workflows.history import History
from dida.scheduler.ledger.workflows.revision import Revision, has_ended, inert
from dida.scheduler.ledger.workflows.rewriting import end_revision, obstacle_to_cut

SAME_LENGTH_SECONDS = 0.001
"""The largest difference at which two waits count as equally long."""


class Revisions:
    """Paces and checks the replays of the histories that are being redone."""

    def __init__(self, jobs: Jobs, commands: Commands, retries: Retries) -> None:
        self._jobs, self._flows = jobs, jobs.flows
        self._commands, self._retries = commands, retries

    def _state(self, job: Job) -> tuple[History, Revision]:
        history = self._flows.histories[job.id]
        assert history.revision is not None
        return history, history.revision

    # --- pacing ---------------------------------------------------------------------------------

    def must_wait(self, job: Job, session: Session) -> bool:
        """Return True if a turn would be useless until one of a flow's calls has ended."""
        if session.is_clearing:
            return self._has_leaving_child(job)
        history, _ = self._state(job)
        if job.cancelling or not session.is_drained or session.events == len(history.events):
            return False
        return _is_awaited(history, history.events[session.events])

    def next_events(self, job: Job, session: Session) -> list[Event]:
        """Return the events that a flow may see in its next turn."""
        if session.difference or session.is_clearing:
            return []
        history, revision = self._state(job)
        compared = max(session.commands, revision.first)
        events = []
        for number in range(session.events, min(session.events + PAGE_ITEMS, len(history.events))):
            event = history.events[number]
            if event.target >= compared or _is_awaited(history, event):
                break
            events.append(inert(event) if event.kind == "pending" else event)
        return events

    # --- comparing ------------------------------------------------------------------------------

    def accept(self, job: Job, session: Session, command: Command) -> bool:
        """Compare a flow's next command, and amend the history if only an input or the length of a wait has changed.

        Return False if the command differs otherwise, or is beyond the end of the history.
        """
        history, revision = self._state(job)
        number = session.commands
        if number == len(history.commands):
            return False
        old = history.commands[number]
        if number < revision.first or (old.kind, old.name, old.target) != (command.kind, command.name, command.target):
            return not difference(old, command)

        if command.kind in ("call", "owe"):
            self._accept_call(job, session, command)
            return True
        if difference(old, command):
            return False
        if command.kind == "undo":  # the call may have run again
            self._commands.undo(job, command.target)
        return command.kind != "wait" or self._accept_length(job, number, command.seconds)

    def _accept_call(self, job: Job, session: Session, command: Command) -> None:
        history, revision = self._state(job)
        number = session.commands
        if difference(history.commands[number], command):
            self._set_aside(job, number)
            history.amend(number, value=digest(command.value))
            if number not in revision.ended and not self._commands.find_kept(job, command):
                self._set_aside_equal(job, session, command)

        if not history.commands[number].run and number not in revision.ended and self._is_at_hand(job, command):
            self._commands.supply(job, number, command)
        if self._commands.has_other_options(job, number, command):
            history.set_aside(number, is_reusable=False)
            self._commands.vacate(job, number)
        holds.release(self._jobs, self._jobs.all.get(history.commands[number].run))
        is_owed_again = number in revision.slots or not history.commands[number].run
        if number in history.open and is_owed_again:
            session.unfinished[number] = command

    def _is_at_hand(self, job: Job, command: Command) -> bool:
        """Return True if a command needs no run to start, since it takes over another or is a compensation."""
        if command.kind == "owe":
            return True
        if (kept := self._commands.find_kept(job, command)) is None:
            return False
        child = self._jobs.all.get(kept.id)
        return kept.kind == "result" or bool(kept.error) or (child is not None and child.phase not in ENDED)

    def _set_aside(self, job: Job, number: int) -> None:
        """Take a call or a compensation out of its place in the history, and keep it for another place."""
        history, revision = self._state(job)
        if history.commands[number].run:
            history.set_aside(number, is_reusable=not (number in revision.losers and revision.has_compensated))
            self._commands.vacate(job, number)

    def _set_aside_equal(self, job: Job, session: Session, command: Command) -> None:
        """Set aside the next later command that equals `command`, if any. It has moved up, as in a shorter list."""
        history, revision = self._state(job)
        if session.positions is None:
            session.positions = {}
            for number, each in enumerate(history.commands):
                if each.run and number not in revision.ended and number not in revision.losers:
                    session.positions.setdefault((each.kind, each.name, each.value), deque()).append(number)

        for input in spellings(command):
            numbers = session.positions.get((command.kind, command.name, input), deque())
            while numbers:
                if (number := numbers.popleft()) > session.commands:
                    self._set_aside(job, number)
                    return

    def _accept_length(self, job: Job, number: int, seconds: float | None) -> bool:
        """Give a wait its new length, which counts from its old start. Return False if that is too late."""
        history, revision = self._state(job)
        old = history.commands[number]
        until = 0.0 if seconds is None else old.time + seconds
        if abs(until - old.until) <= SAME_LENGTH_SECONDS:
            return True

        reopens = number in revision.slots and not 0 < until <= self._flows.now()
        if reopens and obstacle_to_cut(history, number):
            return False
        self._jobs.timers.discard((old.until, job.id, number))
        history.amend(number, reopens, until=until)
        if until and number in history.open:
            self._jobs.timers.add((until, job.id, number))
        return True

    # --- going on -------------------------------------------------------------------------------

    def proceed(self, job: Job, session: Session) -> bool:
        """Start the calls that must run again, now that the flow waits. Return False if the comparison is over."""
        history, revision = self._state(job)
        session.is_drained = True
        if not self._clear(job, session):
            return True
        if session.events == len(history.events):
            return False
        following = history.events[session.events]
        if following.target >= max(session.commands, revision.first):  # the flow has not made that command
            return False
        if job.cancelling:
            return not _is_awaited(history, following)

        unfinished, session.unfinished = session.unfinished, {}
        for number, call in unfinished.items():
            self._commands.call_again(job, number, call)
        return True

    def _clear(self, job: Job, session: Session) -> bool:
        """Cancel the open calls that have lost their place. Return True once they have ended and have compensated."""
        history, revision = self._state(job)
        if not (revision.leaving or session.is_clearing):
            return True
        leaving, revision.leaving = revision.leaving, []
        for child in filter(None, map(self._jobs.all.get, leaving)):
            has_place = [each.run for each in history.commands[child.command : child.command + 1]] == [child.id]
            if child.phase not in ENDED and not (has_place or child.unwanted):
                self._jobs.cancellation.abandon(job, child.id)
        session.is_clearing = self._has_leaving_child(job)
        return not session.is_clearing

    def _has_leaving_child(self, job: Job) -> bool:
        return any(child.unwanted or child.undoing for child in self._jobs.families.children.get(job.id, ()))

    def finish(self, job: Job, session: Session) -> str:
        """End a redo after the commands that the flow has repeated. If that would not be safe, return why.

        If open calls have to be cancelled first, call this again once they have ended.
        """
        history, _ = self._state(job)
        kept = session.commands
        if why := obstacle_to_cut(history, kept) or self._undone_child(job, kept):
            return why + self._reopen_failures(job)

        for child in self._jobs.families.children_of(job):
            if child.command >= kept and not (child.unwanted or child.undoing or child.is_superseded):
                self._jobs.cancellation.abandon(job, child.id)
                session.is_clearing = True
        if not self._clear(job, session):
            return ""

        self._prepare_reopened_calls(job, kept)
        self._flows.suspend(job)
        changed = end_revision(history, session.events, kept, self._flows.now(), job.cancelling)
        if changed is not None:
            self._flows.supersede(job, job.stream_before, changed)
        job.generation += 1
        self._jobs.table.put(job)
        self._flows.launch(job)
        return ""

    def _undone_child(self, job: Job, kept: int) -> str:
        """Return a message if a cut would remove a failed child that has undone its work, or else an empty string."""
        if job.fresh:
            return ""
        errors = (each for each in self._flows.histories[job.id].events if each.kind == "error" and each.target >= kept)
        for child in filter(None, (self._jobs.all.get(each.id) for each in errors)):
            try:
                self._retries.check_calls(child, continue_=False)
            except BadRequest:
                return f"{child.operator} has failed, and has compensated or cleaned up"
        return ""

    def _reopen_failures(self, job: Job) -> str:
        """Let a retry repeat the calls that have failed during the redo, and return a remark that names one."""
        history, revision = self._state(job)
        failed = list(revision.new_failures)
        for number in failed:
            history.amend(number, reopens=True)
        return f", and the new call of {history.commands[failed[0]].name} has failed" if failed else ""

    def _prepare_reopened_calls(self, job: Job, kept: int) -> None:
        """Make sure that the calls can run again whose cancellation is about to be cut off."""
        history, _ = self._state(job)
        for command in islice(history.commands, kept, None):
            if not (has_ended(command) and command.target < kept and history.commands[command.target].run):
                continue
            if child := self._jobs.all.get(history.commands[command.target].run):
                self._retries.let_start_over(child)
            else:
                history.amend(command.target, run="")


def _is_awaited(history: History, event: Event) -> bool:
    """Return True for the placeholder of an outcome that the flow waits for."""
    return event.kind == "pending" and event.target in history.open
