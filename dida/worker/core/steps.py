"""Tracks a worker's current and recent steps, so that a request that arrives twice is executed once.

A request is identified by its run and position. It counts as new if it has a higher epoch. Any different epoch is new
if it comes from another incarnation of the scheduler, which did not know the run's epochs when a client resubmitted it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator

from attrs import define, field
from msgspec import Struct

from dida.base.interning import interned
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.messages import Epoch

MAX_REMEMBERED_STEPS = 50_000
"""How many finished steps, and how many cancelled runs, a worker remembers."""


class _Known(Struct, eq=False, gc=False):
    life: str
    epoch: Epoch
    request: Execute | None
    """The step's request, or None once the step has finished."""
    at: float
    """When the request arrived."""

    def covers(self, request: Execute) -> bool:
        """Return True if `request` is a duplicate of this step or is superseded by it."""
        if request.life != self.life:
            return request.epoch == self.epoch
        return request.epoch <= self.epoch


@define
class Steps:
    """One worker's record of its running and recently finished steps, and of cancelled runs."""

    duplicates: int = field(default=0, init=False)
    """The number of requests that were ignored as duplicate or superseded."""
    in_hand: int = field(default=0, init=False)
    """The number of steps that were accepted and have not ended."""
    _known: OrderedDict[tuple[str, int], _Known] = field(factory=OrderedDict, init=False)
    _cancelled: OrderedDict[str, None] = field(factory=OrderedDict, init=False)

    def covers(self, request: Execute) -> bool:
        """Return True if the request came before and needs no further execution."""
        known = self._known.get((request.meta.run, request.next))
        return known is not None and known.covers(request)

    def has_ended(self, request: Execute) -> bool:
        """Return True if the request is for a step that has already finished on this worker.

        The worker then no longer knows where the step's run is.
        """
        known = self._known.get((request.meta.run, request.next))
        return known is not None and known.request is None and known.covers(request)

    def superseding(self, request: Execute) -> Epoch | None:
        """Return the epoch that supersedes this request, or None.

        A request is superseded if an earlier request for the same step had a higher epoch.
        """
        known = self._known.get((request.meta.run, request.next))
        return known.epoch if known is not None and known.epoch > request.epoch else None

    def begin(self, request: Execute, now: float = 0.0) -> bool:
        """Return True if the request is new and must be executed; call `end` afterwards."""
        key = (request.meta.run, request.next)
        known = self._known.pop(key, None)
        if known is not None and known.covers(request):
            self._known[key] = known
            self.duplicates += 1
            return False
        self._known[key] = _Known(interned(request.life), request.epoch, request, now)
        self.in_hand += 1
        while len(self._known) - self.in_hand > MAX_REMEMBERED_STEPS:
            oldest, known = self._known.popitem(last=False)
            if known.request is not None:
                self._known[oldest] = known
        return True

    def end(self, request: Execute) -> None:
        """Record that a step has finished. What its run does next is tracked elsewhere."""
        self.in_hand -= 1
        known = self._known.get((request.meta.run, request.next))
        if known is not None and known.request is request:
            known.request = None

    def requests(self, scheduler: str | None = None) -> Iterator[tuple[Execute, float]]:
        """Yield each unfinished step's request and arrival time, optionally only for one scheduler's runs."""
        for known in self._known.values():
            if known.request is not None and scheduler in (None, known.request.meta.scheduler):
                yield known.request, known.at

    def revive(self, run: str) -> None:
        """Accept steps of a cancelled run again."""
        self._cancelled.pop(run, None)

    def cancel(self, run: str) -> None:
        """Mark a run as cancelled, so that no more of its steps start."""
        self._cancelled[run] = None
        if len(self._cancelled) > MAX_REMEMBERED_STEPS:
            self._cancelled.popitem(last=False)

    def cancelled(self, run: str) -> bool:
        """Return True if the run was cancelled."""
        return run in self._cancelled
