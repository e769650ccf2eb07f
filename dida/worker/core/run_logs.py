"""The lines that steps and flows have printed on one worker, for `dida logs`. They are in its memory alone."""

from __future__ import annotations

from collections import OrderedDict, deque
from itertools import islice

from attrs import Factory, define

from dida.protocols.wire.logs import LogLine, LogPage

MAX_RUN_LOG_BYTES, MAX_TOTAL_BYTES = 2**20, 2**25
"""The size limits of one top-level run's log, and of all logs together. Beyond them, old lines are dropped."""
MAX_RUNS = 100_000
LINE_OVERHEAD_BYTES = 200
PAGE_BYTES = 100_000


@define(eq=False)
class _Log:
    lines: deque[LogLine] = Factory(deque)
    dropped: int = 0
    """How many lines were dropped, which is also the number of the first retained line."""
    bytes: int = 0


class RunLogs:
    """A worker's buffers of printed lines, one for each top-level run.

    `incarnation` lets a reader detect that the line numbers have restarted.
    """

    def __init__(self, incarnation: str, since: float = 0.0) -> None:
        self._since = since
        self._incarnation = incarnation
        self._logs: OrderedDict[str, _Log] = OrderedDict()
        self._filled: OrderedDict[_Log, None] = OrderedDict()
        """The logs that are not empty, least recently written first."""
        self._roots: OrderedDict[str, str] = OrderedDict()
        self._bytes = 0

    def add(self, root: str, line: LogLine) -> None:
        """Append a line to the log of the top-level run `root`, and drop old lines if a limit is exceeded."""
        log = self._logs.setdefault(root, _Log())
        self._logs.move_to_end(root)
        self._filled[log] = None
        self._filled.move_to_end(log)
        self._roots[line.run] = root
        log.lines.append(line)
        log.bytes, self._bytes = log.bytes + (size := LINE_OVERHEAD_BYTES + len(line.text)), self._bytes + size
        while log.bytes > MAX_RUN_LOG_BYTES:
            self._drop_line(log)
        while self._bytes > MAX_TOTAL_BYTES:
            self._drop_line(next(iter(self._filled)))
        if len(self._roots) > MAX_RUNS:
            self._roots.popitem(last=False)
        if len(self._logs) > MAX_RUNS:
            oldest = self._logs.popitem(last=False)[1]
            while oldest.lines:
                self._drop_line(oldest)

    def _drop_line(self, log: _Log) -> None:
        size = LINE_OVERHEAD_BYTES + len(log.lines.popleft().text)
        log.dropped, log.bytes, self._bytes = log.dropped + 1, log.bytes - size, self._bytes - size
        if not log.lines:
            del self._filled[log]

    def read(self, run: str, after: int) -> LogPage:
        """Return a page of a run's log from line number `after` on. A top-level run's log includes its calls' lines."""
        log = self._logs.get(run) or self._logs.get(self._roots.get(run, "")) or _Log()
        lines, room, following = [], PAGE_BYTES, max(after, log.dropped)
        for line in islice(log.lines, following - log.dropped, None):
            if room <= 0:
                break
            following += 1
            if run in self._logs or line.run == run:
                lines.append(line)
                room -= LINE_OVERHEAD_BYTES + len(line.text)
        more = following < log.dropped + len(log.lines)
        return LogPage(self._incarnation, following, lines, max(0, log.dropped - after), more, self._since)
