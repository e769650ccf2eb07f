"""Tells which durable runs are sensitive, and stores that with them.

A run may arrive before any worker has listed its operator. So its mark is renewed when it is queued, when a step
begins and when it ends, and whatever shows a run asks again. A mark is never taken away.

A run that comes from another one gets its mark from `pass_on`, since that other run may be forgotten first.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from dida.protocols.wire.flows import Event
from dida.protocols.wire.hidden_errors import hide_reason
from dida.protocols.wire.sensitive import as_sensitive
from dida.scheduler.ledger.store.rows import Job, PendingCompensation
from dida.scheduler.runs.declared_code import DeclaredCode
from dida.scheduler.runs.quotations import quotes_any


class Sensitivity:
    """The calls, compensations and epilogues of a sensitive run are sensitive too."""

    def __init__(self, get: Callable[[str], Job | None], declared: DeclaredCode) -> None:
        self._get = get
        self._declared = declared

    def covers(self, job: Job) -> bool:
        """Return True if a run must be hidden now: it is sensitive, or its task may yet turn out to be."""
        return self._is_sensitive(job) or (
            (job.may_be_sensitive or self._declared.has_incomplete) and self._may_be_sensitive(job)
        )

    def _is_sensitive(self, job: Job) -> bool:
        if self._declared.is_sensitive(job.operators, job.call):
            return True
        if job.code and any(self._declared.listed(name, job.code).sensitive for name in job.operators):
            return True  # its version need not be the current one
        if job.undo and self._declared.is_sensitive(job.undo[:1], job.undo_call):  # it gets the same arguments
            return True
        return bool(job.parent) and (parent := self._get(job.parent)) is not None and self._is_sensitive(parent)

    def _may_be_sensitive(self, job: Job) -> bool:
        version = self._declared.current if job.code is None else job.code
        names = job.operators[len(job.steps) :]
        if any(self._declared.is_pending(name, version) for name in names):
            return True
        return job.may_be_sensitive and not all(self._declared.listed(name, version).is_complete for name in names)

    def covers_call(self, flow: Job, name: str, run: str) -> bool:
        """Do the same for an entry of a flow's history, whose run may be gone. `name` may be a chain."""
        child = self._get(run)
        return self._declared.is_sensitive(name.split()) or self.covers(child or flow)

    def hides_error(self, job: Job) -> bool:
        """Return True if only a runner may read the message of a run's error."""
        return (job.failure is not None and job.failure.sensitive) or self.covers(job)

    def shown_reason(self, job: Job) -> str:
        """Return why a run has failed or is parked, as anybody may read it."""
        reason = job.failure.reason if job.failure else ""
        return hide_reason(reason) if self.hides_error(job) else reason

    def is_hidden_error(self, event: Event) -> bool:
        """Return True if an event gives a flow an error whose message is hidden, or whose run is gone."""
        if event.kind != "error":
            return False
        call = self._get(event.id)
        return bool(self._declared.sensitive) if call is None else self.hides_error(call)

    def quotes_error(self, text: str, events: Iterable[Event]) -> bool:
        """Return True if a text has the hidden message of one of the errors that a flow has received."""
        messages = [it.value for it in events if it.value and self.is_hidden_error(it)]
        return quotes_any(text, messages)

    def pass_on(self, source: Job, derived: Job | PendingCompensation) -> None:
        """Mark a run that comes from a sensitive one."""
        if self._is_sensitive(source):
            derived.call = as_sensitive(derived.call)

    def mark(self, job: Job) -> bool:
        """Give a sensitive run its mark. Return True if that changes it.

        A run whose spec is incomplete must stay hidden even while no worker lists its task, as after a failover.
        """
        if job.call is not None and job.call.sensitive:
            return False
        if self._is_sensitive(job):
            job.call = as_sensitive(job.call)
            return True
        if job.may_be_sensitive or self._declared.has_incomplete:
            job.may_be_sensitive = self._may_be_sensitive(job)
        return False
