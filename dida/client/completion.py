"""`dida.as_completed`, which yields runs as they finish."""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Iterable, Iterator
from itertools import chain, islice
from math import inf
from typing import Any, TypeVar

from dida.client.outcomes import Started
from dida.client.requests.batches import Awaiter
from dida.client.sync import Run
from dida.errors import TimedOut
from dida.functions.origin import open_bulk
from dida.process.clock import monotonic
from dida.protocols.wire.batches import MAX_RUNS
from dida.protocols.wire.settings import Duration, as_seconds

AnyRun = TypeVar("AnyRun", bound=Run[Any])

BATCH_WAIT_SECONDS = 0.1
"""How many seconds one polling request waits for a run to finish.

This limit applies only if the runs do not all fit in one request.
"""


def as_completed(runs: Iterable[AnyRun], timeout: Duration | None = None) -> Iterator[AnyRun]:
    """Iterate over runs as they succeed or fail. Call `value` on each one for its result.

    Raises `TimedOut` if some runs are still unfinished `timeout` seconds after this call (None: no limit).

    A run that the scheduler no longer retains is yielded too. So is one that takes too long to arrive from the SQL
    outbox.
    """
    seconds = inf if timeout is None else as_seconds(timeout, "timeout")
    by_system: dict[Hashable, dict[Started, AnyRun]] = {}
    for run in runs:
        if not isinstance(run, Run):
            kind = f"{type(run).__module__}.{type(run).__name__}"
            raise TypeError(f"as_completed takes the runs of enqueue, find and a blocking client, not {kind}")
        by_system.setdefault(id(run._talk.nodes), {})[run._started] = run
    return _completed(list(by_system.values()), monotonic() + seconds, seconds)


def _completed(systems: list[dict[Started, AnyRun]], ends: float, timeout: float) -> Iterator[AnyRun]:
    """Yield runs as they finish. Raise TimedOut if some are still unfinished at the time `ends`.

    `systems` has the runs, grouped by system. The oldest runs usually finish first, so every second request polls them.
    """
    if bulk := open_bulk.get():
        bulk.flush()
    for started in chain.from_iterable(systems):
        if started.send_now is not None:
            started.send_now()
    groups = [_Group(runs) for runs in systems]
    while groups := [group for group in groups if group.open]:
        is_last_look = monotonic() >= ends
        for group in groups:
            longest = inf if len(groups) == 1 and len(group.open) <= MAX_RUNS else BATCH_WAIT_SECONDS
            yield from group.take_ended(max(0.0, min(longest, ends - monotonic())), is_last_look)
        if is_last_look and (left := sum(len(group.open) for group in groups)):
            raise TimedOut(f"{left:,} runs have not ended after {timeout:g} s: wait again, or cancel them")


class _Group:
    """The unfinished runs of one system, which are polled in batches."""

    def __init__(self, runs: dict[Started, Any]) -> None:
        self.open = runs
        any_run = next(iter(runs.values()))
        self._drive, self._awaiter = any_run._drive, Awaiter(any_run._talk)
        self._later: deque[Started] = deque()
        """The runs that have not been polled yet in the current pass over all runs.

        The oldest batch is left out, because it is polled every time.
        """

    def take_ended(self, seconds: float, asks_all: bool) -> Iterator[Any]:
        """Yield the runs that have finished, and remove them from the group.

        First wait up to `seconds` for a run in the oldest batch. Then poll one more batch, or all remaining batches if
        `asks_all` is True.
        """
        yield from self._ask(list(islice(self.open, MAX_RUNS)), seconds)
        if asks_all or not self._later:
            self._later = deque(islice(self.open, MAX_RUNS, None))
        while self._later:
            yield from self._ask([self._later.popleft() for _ in range(min(MAX_RUNS, len(self._later)))], 0.0)
            if not asks_all:
                break

    def _ask(self, runs: list[Started], seconds: float) -> Iterator[Any]:
        runs = [run for run in runs if run in self.open]
        ended = [run for run in runs if run.outcome is not None]
        if runs and not ended:
            ended = list(self._drive(self._awaiter.some_ended(runs, seconds)))
        for run in ended:
            yield self.open.pop(run)
