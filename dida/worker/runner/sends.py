"""Tells the worker when a step waits for the leader to accept a run, so that it can pause the step's timeout.

It also reports a wait for other runs to finish (`dida.worker.core.awaited`).
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count, islice

from dida.functions.origin import DescribeWait, current_run
from dida.process.clock import monotonic
from dida.protocols.wire.chains import MAX_AWAITED
from dida.worker.core.budget import BRIEF_WAIT
from dida.worker.runner import messages as m
from dida.worker.runner.executor import not_at_work

DURABLE_SEND_RETRY_SECONDS = 600.0
"""The seconds for which a durable step's client tries to send a run, unless it was given a deadline."""


class Sends:
    """Tells the worker when an attempt is waiting for other runs to be accepted or to finish.

    This object does not refer to the attempt, in order to avoid a reference cycle through the attempt's context.
    """

    def __init__(self, id: int, channel: m.Channel, pid: int, is_durable: bool) -> None:
        self.waited = 0.0
        """The total seconds that finished sends have waited for the leader, not counting BRIEF_WAIT of each."""
        self.is_closed = False
        self.is_interrupted = False
        self._id = id
        self._channel = channel
        self._pid = pid
        self._patience = DURABLE_SEND_RETRY_SECONDS if is_durable else 0.0
        self._numbers = count()

    @contextmanager
    def waiting(self) -> Iterator[float]:
        """Tell the worker that the step is waiting for the leader during the `with` block.

        Yield the minimum number of seconds for which the caller should retry sending its run, unless it was given a
        deadline.
        """
        number, began = next(self._numbers), monotonic()
        self._tell(m.Sending(self._id, number, is_over=False))
        try:
            yield self._patience
        finally:
            self.waited += max(0.0, monotonic() - began - BRIEF_WAIT)
            self._tell(m.Sending(self._id, number, is_over=True))

    @contextmanager
    def awaiting_run(self, is_assumed: bool = False) -> Iterator[DescribeWait]:
        """Tell the worker that the step is waiting for other runs during the `with` block.

        Yield a function with which the caller names those runs. `is_assumed` means that the wait might not block the
        step itself. An example is a wait in a thread that the step has started.
        """
        is_assumed = is_assumed or not current_run.get_own()
        report = partial(m.AwaitingRun, self._id, number=next(self._numbers), is_assumed=is_assumed)

        def describe(runs: Iterable[str], timeout: float | None) -> None:
            names = tuple(map(str, islice(runs, MAX_AWAITED)))
            self._tell(report(False, runs=names, timeout=None if timeout is None else float(timeout)))

        self._tell(report(False))
        try:
            with not_at_work():
                yield describe
        finally:
            self._tell(report(True))

    def _tell(self, message: m.Message) -> None:
        if not self.is_closed and os.getpid() == self._pid:  # threads and forks may outlive the step
            self._channel.send(message)
