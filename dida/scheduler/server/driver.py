"""Performs the effects of the scheduler's state machine (`dida.scheduler.core`) on the reactor."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger, LogLevel
from twisted.python.failure import Failure

from dida.base.addresses import Address
from dida.client.storage.storage_client import StorageClient
from dida.errors import INTERNAL, DidaError, Unavailable
from dida.protocols.connections.link_pool import ConnectionPool
from dida.protocols.monitor.recorder import Recorder
from dida.protocols.wire.chains import HOP_TIMEOUT
from dida.scheduler.core import effects
from dida.scheduler.core.tasks import Tasks, Work
from dida.scheduler.ledger.store.effects import Release
from dida.scheduler.server.journals import Journals
from dida.scheduler.server.workers import Workers

if TYPE_CHECKING:
    from dida.scheduler.server.keeping import Keeping

T = TypeVar("T")
SHUTTING_DOWN = "the scheduler is shutting down"
_FOR_STORAGE = (effects.AskLedger, effects.FenceRun, effects.ConfirmUpdates, effects.WatchRecords, effects.ReadVersion)

_log = Logger("dida.scheduler.driver")


class Driver:
    """Runs the state machine's procedures, and performs the I/O and timers that they request.

    `on_event` is called when a run ends or the scheduler's role changes, since both affect waiting clients.
    """

    def __init__(
        self,
        reactor: Any,
        workers: Workers,
        storage: StorageClient,
        keeping: Keeping | None,
        on_event: Callable[[effects.RunEnded | effects.NewRole], None],
        recorder: Recorder | None = None,
    ) -> None:
        self.tasks = Tasks(self._perform)
        self.journals = Journals(storage)
        self.schedulers = ConnectionPool(reactor, recorder=recorder)
        self._reactor = reactor
        self._workers = workers
        self._storage = storage
        self._keeping = keeping
        self._on_event = on_event
        self._pending: dict[effects.Query, IDelayedCall | Deferred[Any]] = {}
        self._stopped = False

    def run(self, work: Work[T]) -> Deferred[T]:
        """Start a procedure of the state machine, and return a Deferred of its result."""
        result: Deferred[T] = Deferred()
        self.tasks.start(work, result)
        return result

    def stop(self) -> None:
        """Cancel the timers and the pending storage requests, and close the connections to other schedulers."""
        self._stopped = True
        self.schedulers.stop()
        while self._pending:
            self._pending.popitem()[1].cancel()

    def _perform(self, effect: effects.Effect) -> None:
        match effect:
            case effects.Respond(Deferred() as caller, result):
                caller.errback(result) if isinstance(result, Exception) else caller.callback(result)
            case effects.AskWorker():
                link = self._workers[effect.worker].link
                link.send(effect.request, effect.timeout, partial(self.tasks.resume, effect))
            case effects.RunEnded() | effects.NewRole():
                self._on_event(effect)
            case Release(run):
                self.journals.release(run)
            case effects.Wait(_, seconds) if not self._stopped:
                self._pending[effect] = self._reactor.callLater(seconds, self._resume, None, effect)
            case effects.StopWaiting(wait) if timer := self._pending.pop(wait, None):
                timer.cancel()
            case effects.SaveRun(run) if self._keeping:
                self._keeping.save(run).addCallback(self._resume, effect)
            case effects.DropRun(run) if self._keeping:
                self._keeping.drop(run)
            case _ if self._stopped and isinstance(effect, _FOR_STORAGE):
                self.tasks.resume(effect, Unavailable(SHUTTING_DOWN))
            case effects.AskLedger(request):
                self._await(effect, self._storage.ask_ledger(request))
            case effects.FenceRun(run, epoch, seconds):
                self._await(effect, Deferred.fromCoroutine(self._storage.fence(run, epoch, seconds)))
            case effects.ConfirmUpdates(after, seconds):
                self._await(effect, Deferred.fromCoroutine(self._storage.confirm(after, seconds)))
            case effects.WatchRecords(group, prefix, after, seconds):
                self._await(effect, Deferred.fromCoroutine(self._storage.changed_keys(group, prefix, after, seconds)))
            case effects.ReadVersion(key):
                self._await(effect, Deferred.fromCoroutine(self._storage.latest_version(key)))
            case effects.AskScheduler(url, request):
                to = Address.parse(url)
                self.schedulers.send(to.host, to.port, request, HOP_TIMEOUT, partial(self.tasks.resume, effect))
            case effects.TellWorkers(request, only):
                self._workers.tell(request, only)
            case effects.Introduce(report, expected):
                self._workers.introduce(report, expected)
            case effects.RefreshCatalog():
                self._workers.ask_for_operators()
            case effects.Log(level, text, None):
                _log.emit(LogLevel.levelWithName(level), "{text}", text=text)
            case effects.Log(_, text, bug):
                _log.failure("{text}", Failure(bug), text=text)

    def _await(self, query: effects.Query, asked: Deferred[Any]) -> None:
        self._pending[query] = asked
        asked.addBoth(self._resume, query)

    def _resume(self, result: Any, query: effects.Query) -> None:
        self._pending.pop(query, None)
        if isinstance(result, Failure):
            if not result.check(CancelledError, DidaError):
                _log.failure("asking the storage ended in a bug", result)
            other = (
                Unavailable(SHUTTING_DOWN) if self._stopped else DidaError(INTERNAL, "a bug: see the scheduler's log")
            )
            result = result.value if result.check(DidaError) else other
        self.tasks.resume(query, result)
