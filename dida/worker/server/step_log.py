"""Passes what steps, flows and runners print to the worker's log, and to the logs of their runs."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from twisted.logger import Logger

from dida.chains.messages import Execute
from dida.chains.work_events import WorkEvent
from dida.protocols.clock import time_of_day
from dida.runner.printing import MAX_LOGGED, Printed
from dida.wire.flows import Turn
from dida.wire.logs import LogLine
from dida.worker.server.step_events import StepEvents

LINES_A_SECOND = 200
"""The most lines of users' code that a worker logs in one second."""

_log = Logger()


class LogOfSteps:
    """The log lines of all steps of a worker: a limited rate, the others are counted."""

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        self._second = 0
        self._lines = 0
        self.keep: Callable[[str, LogLine], object] = lambda root, line: None
        """Keeps a line for `dida logs`. Any thread may call it."""
        self.show: Callable[[WorkEvent], None] | None = None
        """Writes the work log, which then takes the place of the lines about steps in the worker's log."""

    def of_request(self, request: Execute) -> Printed:
        """Return a new object for what a request's step prints."""
        run, position = request.place
        printed = self.of(run, request.assignment.operator, position, request.parent.root if request.parent else "")
        return printed if self.show is None else StepEvents(request, self.show, printed.on_line)

    def of(self, run: str, operator: str, position: int, root: str = "") -> Printed:
        """Return a new object for what a step prints. `root` is its outermost run, if that is another one."""

        def keep(level: str, text: str) -> None:
            self.keep(root or run, LogLine(time_of_day(), level, text, run, operator, position))

        def log(line: str) -> None:
            if self._has_room():
                text = "run {run}: {operator} at position {position} printed: {line}"
                _log.info(text, run=run, operator=operator, position=position, line=line)

        return Printed(log, keep)

    def of_flow(self, turn: Turn, lines: Iterable[Sequence[Any]]) -> None:
        """Log and keep what a flow has printed in a turn: the level and text of each line."""
        for level, text in lines:
            self.keep(turn.root or turn.run, LogLine(time_of_day(), level, text, turn.run, turn.flow))
            if self.show is not None:
                self.show(
                    WorkEvent(time_of_day(), "output", turn.run, turn.flow, root=turn.root, level=level, text=text)
                )
            elif self._has_room():
                _log.info("run {run}: {flow} printed: {line}", run=turn.run, flow=turn.flow, line=text[:MAX_LOGGED])

    def of_commands(self, turn: Turn, commands: Sequence[Mapping[str, Any]]) -> None:
        """Add a flow's own exception to the work log. That of a failed call is logged where the call has run."""
        if self.show is None:
            return
        for command in commands:
            if command.get("kind") == "raise" and not command.get("name"):
                details = {"root": turn.root, "text": command.get("value", ""), "traceback": command.get("trace", "")}
                self.show(WorkEvent(time_of_day(), "failed", turn.run, turn.flow, **details))

    def of_runner(self, name: str, lines: list[bytes]) -> None:
        """Log the lines that a runner has printed outside of any step."""
        for number, line in enumerate(lines, 1):
            if not self._has_room():
                self._lines += len(lines) - number
                return
            _log.info("{name}: {line}", name=name, line=line[:MAX_LOGGED].decode(errors="replace"))

    def _has_room(self) -> bool:
        second = int(self._seconds())
        if second != self._second:
            left_out, self._second, self._lines = self._lines - LINES_A_SECOND, second, 0
            if left_out > 0:
                _log.warn("{lines} more lines that operators printed are not in this log", lines=left_out)
        self._lines += 1
        return self._lines <= LINES_A_SECOND
