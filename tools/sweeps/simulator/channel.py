"""Sends a simulated attempt's stream items, results and `once` calls to the leader, like `dida.worker.server.live`."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial

from dida.errors import DidaError
from dida.functions.live import RecordOnce
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.live import Emit, Once
from dida.protocols.wire.messages import No, Ok, Reply
from dida.protocols.wire.results import AttemptId, PutResult
from dida.worker.core.outbox import Outbox
from tools.sweeps.simulator.process import Later, Process
from tools.sweeps.simulator.runs import RESEND_PAUSE_SECONDS, SimulatedRuns
from tools.sweeps.simulator.scheduler import Scheduler


class Channel:
    """One simulated attempt's channel to the leader. Emitted items are buffered until `flush` or `once`."""

    def __init__(self, world: SimulatedRuns, worker: Process, request: Execute) -> None:
        self._world, self._worker, self._request = world, worker, request
        self._life, self._outbox = worker.life, Outbox(request)

    def emit(self, text: str, *once: str) -> None:
        """Buffer a stream item."""
        self._outbox.add(json.dumps(text), once)

    def _ask(self, message: Emit | Once | PutResult, then: Callable[[Ok | No], None]) -> None:
        def answered(reply: Reply | DidaError) -> None:
            if isinstance(reply, Ok | No):
                then(reply)
            else:
                world.cluster.at(
                    RESEND_PAUSE_SECONDS, partial(self._worker.do, self._life, partial(self._ask, message, then))
                )

        world = self._world
        scheduler = world.scheduler_of(self._worker, self._request)
        world.ask(self._worker, scheduler, partial(_deliver, scheduler, message), answered)

    def flush(self, then: Callable[[], None]) -> None:
        """Send the buffered items to the leader, then call `then`."""

        def stored(reply: Ok | No) -> None:
            assert message is not None
            self._outbox.on_stored(message)
            self.flush(then)

        self._ask(message, stored) if (message := self._outbox.message()) else then()

    def once(self, name: str, value: str | None, then: Callable[[Ok | No], None]) -> None:
        """Flush, then look up the value of `once` under `name`. If there is none yet, store `value` if one is given."""
        self.flush(partial(self._ask, self._outbox.once(RecordOnce(name, value)), then))

    def report(self, key: str, value: str, then: Callable[[Ok | No], None]) -> None:
        """Store an interim result, unless the attempt is superseded."""
        request = self._request
        attempt = AttemptId(request.meta.run, request.epoch, request.assignment.attempt)
        self._ask(PutResult(key, value, finality="interim", attempt=attempt), then)


def _deliver(scheduler: Scheduler, message: Emit | Once | PutResult) -> Reply | Later:
    if isinstance(message, PutResult):
        return scheduler.answer(scheduler.machine.results.put(message))
    return scheduler.on_report(message)
