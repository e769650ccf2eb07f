"""The steps that a worker has or had, so that a request that comes twice is executed once.

A request is recognised by its run and position. It is new if it has a higher epoch; also if a client has had the run
started again by another incarnation of the scheduler, which did not know the run and its epochs.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator

from attrs import define, field
from msgspec import Struct

from dida.base.interning import interned
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.messages import Epoch

MAX_KNOWN = 50_000
"""The most ended steps, and cancelled runs, that are remembered."""


class _Known(Struct, eq=False, gc=False):
    life: str
    epoch: Epoch
    request: Execute | None
    """None when the step has ended."""
    at: float
    """The time at which it came."""

    def covers(self, request: Execute) -> bool:
        """Return True if that request needs no further execution."""
        if request.life != self.life:
            return request.epoch == self.epoch
        return request.epoch <= self.epoch


@define
class Steps:
    """The steps of one worker."""

    duplicates: int = field(default=0, init=False)
    """Requests that came twice."""
    in_hand: int = field(default=0, init=False)
    """The number of steps that were accepted and have not ended."""
    _known: OrderedDict[tuple[str, int], _Known] = field(factory=OrderedDict, init=False)
    _cancelled: OrderedDict[str, None] = field(factory=OrderedDict, init=False)

    def covers(self, request: Execute) -> bool:
        """Return True if the request came before and needs no further execution."""
        known = self._known.get((request.meta.run, request.next))
        return known is not None and known.covers(request)

    def has_ended(self, request: Execute) -> bool:
        """Return True if the step needs no further execution, and is not in hand: who has the run now is not known."""
        known = self._known.get((request.meta.run, request.next))
        return known is not None and known.request is None and known.covers(request)

    def superseding(self, request: Execute) -> Epoch | None:
        """Return the higher epoch in which the step came before; None if there is none."""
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
        while len(self._known) - self.in_hand > MAX_KNOWN:
            oldest, known = self._known.popitem(last=False)
            if known.request is not None:
                self._known[oldest] = known
        return True

    def end(self, request: Execute) -> None:
        """End a step; what follows it belongs to others."""
        self.in_hand -= 1
        known = self._known.get((request.meta.run, request.next))
        if known is not None and known.request is request:
            known.request = None

    def requests(self, scheduler: str | None = None) -> Iterator[tuple[Execute, float]]:
        """Return the requests in hand of that scheduler's runs, or of all, each with the time at which it came."""
        for known in self._known.values():
            if known.request is not None and scheduler in (None, known.request.meta.scheduler):
                yield known.request, known.at

    def revive(self, run: str) -> None:
        """Accept steps of a cancelled run again."""
        self._cancelled.pop(run, None)

    def cancel(self, run: str) -> None:
        """Begin nothing more of that run."""
        self._cancelled[run] = None
        if len(self._cancelled) > MAX_KNOWN:
            self._cancelled.popitem(last=False)

    def cancelled(self, run: str) -> bool:
        """Return True if the run was cancelled."""
        return run in self._cancelled
