"""Derives the work log's start and end events for flows from their turns.

Only the leader can tell whether a replay has diverged, in which case the flow parks whatever its code has returned or
raised. So the end of a replayed flow is logged only once the leader has confirmed it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from dida.errors import DidaError
from dida.process.clock import monotonic, time_of_day
from dida.protocols.wire.flows import Command, Turn, Turned
from dida.protocols.wire.hidden_errors import hide_reason, hide_traceback
from dida.protocols.wire.messages import Ok, Reply
from dida.protocols.wire.runs import DONE, Result
from dida.protocols.wire.work_events import Kind, WorkEvent

MAX_SESSIONS = 10_000
CONFIRM_TIMEOUT = 2.0
_ENDS: Mapping[str, Kind] = {"return": "succeeded", "stop": "succeeded", "raise": "failed", "cancelled": "interrupted"}

AskLeader = Callable[[Result, Callable[[Reply | DidaError], None]], None]


class FlowEvents:
    """Emits a work log event when a flow starts or finishes on this worker."""

    def __init__(self, emit: Callable[[WorkEvent], None]) -> None:
        self.ask_leader: AskLeader = lambda request, take: None
        self._emit = emit
        self._started: dict[tuple[str, str], float] = {}
        """The start time of each flow that began here without a replay, by run and session."""

    def log_start(self, turn: Turn) -> None:
        """Log the start of a flow, if this is its very first turn."""
        if turn.number or not turn.events or turn.events[0].value:  # a start event has a value after `flow.restart`
            return
        is_new = turn.progress.reached == (0, 0) if turn.progress else len(turn.events) == 1
        if is_new:
            if len(self._started) >= MAX_SESSIONS:
                del self._started[next(iter(self._started))]
            self._started[turn.run, turn.session] = monotonic()
            self._emit(WorkEvent(time_of_day(), "started", turn.run, turn.flow, root=turn.root))

    def log_end(self, turn: Turn, turned: Turned) -> None:
        """Log the end of a flow, if the turn's reply shows that it has finished.

        If the flow's start was not logged here, or the reply has a `problem`, the leader must confirm the end first.
        """
        end = _end_in(turned)
        if end is None:
            return
        if turn.hides_errors:
            end = replace(end, value=hide_reason(end.value), trace=hide_traceback(end.trace))
        started = self._started.pop((turn.run, turn.session), None)
        kind = _ENDS[end.kind]
        event = WorkEvent(
            time_of_day(),
            kind,
            turn.run,
            turn.flow,
            root=turn.root,
            text={"failed": end.value.removeprefix("failed "), "interrupted": "it was cancelled"}.get(kind, ""),
            seconds=None if started is None else round(monotonic() - started, 6),
            traceback="" if end.name else end.trace,  # that of a failed call is logged where the call has run
        )

        def on_result(reply: Reply | DidaError) -> None:
            has_ended = isinstance(reply, Ok) or reply.object.get("phase") == "compensating"
            if has_ended and (reply.words[:1] == (DONE,)) == (kind == "succeeded"):
                self._emit(event)

        if started is None or turned.problem:  # another build may be able to load the code
            self.ask_leader(Result(turn.run, CONFIRM_TIMEOUT, detail=True), on_result)
        else:
            self._emit(event)


def _end_in(turned: Turned) -> Command | None:
    if reason := turned.problem or turned.fatal:
        return Command("raise", value=reason)
    return turned.commands[-1] if turned.commands and turned.commands[-1].kind in _ENDS else None
