"""The time that a run has left while one of its steps is on a worker.

A deadline that the client gave is fixed. The scheduler's default deadline is flexible: its clock stops while the step
waits for a thread, and while it runs under a `timeout` or `retries` of its own, which bound it instead.
"""

from __future__ import annotations

from msgspec.structs import replace

from dida.blobs.references import size_on_line
from dida.chains.messages import Execute
from dida.functions.link import Durability, StepLink
from dida.wire.grammar import MAX_LINE

SHORT = 1024
"""Outputs of up to so many bytes always travel in lines."""
SPARE = 65_536
"""The bytes of a line that are left for all but input and outputs."""


class Budget:
    """The remaining time of one step's run. `now` is in seconds."""

    def __init__(self, request: Execute, now: float) -> None:
        self.flexible = bool(request.flexible)
        self.queued = False
        """True while the step waits for a thread or a process slot."""
        self.exempt = False
        """True while the operator's own limits apply in place of the run's deadline."""
        self.allowance = 0.0
        """The operator's timeout, if that is longer than the time that the run has left."""
        self.granted = request.left
        """The time that was left when the operator last started."""
        self.changed = False
        """True once the scheduler has something to learn: the step was queued, or its clock was stopped."""
        self.stopping = False
        """True once the step was asked to end: it gets no further attempt."""
        self.link: StepLink | None = None
        """Of the running attempt, with the progress that it has reported."""
        self.retry: tuple[int, str] | None = None
        """After a failed attempt: the number of the next one, and the error."""
        self.failures = request.failures
        self.runners_lost = 0
        """How often the step has lost its runner. From the first time on it gets a runner to itself."""
        self.defaults = ""
        """Those that were generated for the step's input, once they are recorded."""
        self._left = request.left
        self._since = now

    def left(self, now: float) -> float:
        """Return the seconds until the run's deadline."""
        stopped = self.exempt or (self.queued and self.flexible)
        return self._left if stopped else max(0.0, self._left - (now - self._since))

    def stamp(self, request: Execute, now: float) -> Execute:
        """Return a request of this run with the time that is left now."""
        return replace(request, left=self.left(now))

    def set_queued(self, queued: bool, now: float) -> None:
        """Note that the step begins or ceases to wait for a thread."""
        self._left, self._since = self.left(now), now
        self.queued, self.granted = queued, self._left
        self.changed |= queued

    def set_exempt(self, exempt: bool, now: float) -> None:
        """Note that the operator's own limits begin or cease to apply. A fixed deadline applies regardless."""
        self._left, self._since = self.left(now), now
        self.exempt, self.granted = exempt and self.flexible, self._left
        self.changed |= self.exempt


def link_of(request: Execute) -> StepLink:
    """Return the link for an attempt at a request's step."""
    form = request.call.form if request.call and not request.place[1] else ""
    link = StepLink(request.assignment.attempt, request.start, 0.0, form, blobs=request.blobs, room=_room(request))
    if (parent := request.parent) is not None:
        link.scheduled, link.caller = parent.scheduled, parent.caller
        link.durability = Durability.LIVE if parent.live else Durability.DURABLE
    return link


def _room(request: Execute) -> int:
    """Return the bytes that a step's output may take, so that the run and its result still fit on a line."""
    outputs = request.chain_bytes or sum(size_on_line(step.output) for step in request.chain[: request.next])
    return max(SHORT, MAX_LINE - SPARE - size_on_line(request.input) - outputs)
