"""Decides whether a stopping worker still has tasks that are worth waiting for.

A step that declares an infinite timeout is not, since it may never end. A step that waits for another run is, but only
within its own timeout, or while that run can get anywhere (`dida.scheduler.core.stopping_workers`). Otherwise the stop
would wait for the step, and the step for the end of the stop.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater

from dida.base.addresses import Address
from dida.errors import DidaError, TimedOut
from dida.protocols.wire.messages import DRAIN, Reply, Request, Status, expect_ok
from dida.protocols.wire.runs import ListWorkers
from dida.protocols.wire.status import WorkerStatus, read_as

if TYPE_CHECKING:
    from dida.worker.hosts.connection import Connection

POLL_INTERVAL = 1.0
LONG_WAIT = 5.0
"""Seconds after which a step that gets no reply from the storage or the leader counts as waiting."""


class Patience:
    """Detects that the tasks of a stopping worker are deadlocked: all are waiting, and no other worker can help.

    `attempts` returns the running attempts. `others_work` tells whether another worker can make progress on a run.
    """

    def __init__(
        self, reactor: Any, attempts: Callable[[], Iterable[Connection]], others_work: Callable[[], Awaitable[bool]]
    ) -> None:
        self._reactor = reactor
        self._attempts = attempts
        self._others_work = others_work
        self._watching: Deferred[None] | None = None
        self._last_progress_at = 0.0

    @property
    def tasks(self) -> list[Connection]:
        """The running attempts that are expected to end."""
        return [each for each in self._attempts() if not each.policy.may_never_end]

    @property
    def is_working(self) -> bool:
        """True if at least one task is working, rather than waiting.

        A task is waiting while it is blocked on other runs, unless a timeout will end that wait. A task that can run
        again also counts as waiting after LONG_WAIT seconds of waiting for the storage, the leader or a key.
        """
        return not all(map(self._is_waiting, self.tasks))

    def _is_waiting(self, attempt: Connection) -> bool:
        if attempt.awaited_runs:
            return True
        wait = attempt.budget.oldest_wait
        if wait is None or wait[1] == "an import":  # that stops the step's clock too, but is its own work
            return False
        return attempt.budget.is_repeatable and self._reactor.seconds() >= wait[0] + LONG_WAIT

    def watch(self, on_deadlock: Callable[[], None]) -> None:
        """Call `on_deadlock` once all tasks have been waiting for DRAIN seconds, and no other worker could help."""
        self._watching = Deferred.fromCoroutine(self._await_deadlock())
        self._watching.addCallbacks(lambda _: on_deadlock(), lambda failure: failure.trap(CancelledError))

    def on_progress(self) -> None:
        """Note progress, which restarts the deadlock timeout."""
        self._last_progress_at = self._reactor.seconds()

    def stop(self) -> None:
        """Stop watching."""
        if self._watching is not None:
            self._watching.cancel()

    async def _await_deadlock(self) -> None:
        self.on_progress()
        while self._reactor.seconds() < self._last_progress_at + DRAIN:
            await deferLater(self._reactor, POLL_INTERVAL)
            if not self.tasks or self.is_working or await self._others_work():
                self.on_progress()


async def others_work(me: str, leader: str, ask: Callable[[Address, Request], Awaitable[Reply]]) -> bool:
    """Return True if a worker other than `me` takes new steps, or is stopping but still working on one."""
    if not leader:
        return False
    try:
        workers = expect_ok(await ask(Address.parse(leader), ListWorkers())).object["workers"]
    except DidaError:
        return False
    others = [each for each in workers if each["id"] != me]
    if any(each["reachable"] for each in others):
        return True
    for worker in (each for each in others if each["leaving"]):
        try:
            status = read_as(WorkerStatus, expect_ok(await ask(Address.parse(worker["url"]), Status())).object)
        except DidaError as problem:
            if isinstance(problem, TimedOut):  # a step may be keeping it busy
                return True
            continue
        if (
            status.active if status.working is None else status.working
        ):  # only a worker with a `Patience` tells them apart
            return True
    return False
