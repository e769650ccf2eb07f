"""The reports of a worker to schedulers, retried until they are acknowledged.

Reports to one scheduler are sent in order; those that can wait are sent at the end of the turn, after the messages
between workers. While a scheduler can't be reached, a bounded number of reports waits. A scheduler that was restarted
with the same URL does not know the earlier runs, so a report about an unknown run is preceded by the run's request
(`adopt`). The newest outcomes that a scheduler has acknowledged are kept for the one after it.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from itertools import count, islice
from typing import Any

from attrs import define, field
from msgspec.structs import replace
from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger

from dida import errors
from dida.base.addresses import Address
from dida.errors import DidaError
from dida.protocols.connections.link_pool import ConnectionPool
from dida.protocols.line_client import Taker
from dida.protocols.wire.chains import MAX_REPORT_AGE_SECONDS, Ended, Execute, Failed, adoption, aged
from dida.protocols.wire.messages import Error, Reply, Request, verb_of

MAX_WAITING = 20_000
"""The most reports that wait for schedulers; the oldest is dropped for a newer one."""
REPORT_TIMEOUT = 5.0
"""Time-out for a report, in seconds."""
MAX_OUTCOMES = 1000
"""The most run outcomes that are retained after their acknowledgement, in case a new scheduler needs them."""
MAX_OUTCOME_BYTES = 8 * 2**20
"""The approximate limit on the memory of the outcomes that are retained for the next scheduler."""
MAX_REPORTS_IN_FLIGHT = 500
"""The most reports in flight."""
RETRY_PAUSES = (0.05, 0.1, 0.2, 0.5, 1.0)
"""Pauses between attempts to reach a scheduler, in seconds; the last one repeats."""
FRESH_REPORT_SECONDS = 0.001
"""A report up to this many seconds old counts as fresh, and is sent without its age."""

_log = Logger()


@define(eq=False)
class Report:
    """One report and the request that it is about."""

    number: int
    to: _Scheduler
    message: Request
    request: Execute
    at: float
    """The time of the event, on this worker's clock."""
    bytes: int = 0
    """The report's approximate size in memory. It is set when the report is retained as an outcome."""


@define(eq=False)
class _Scheduler:
    """One scheduler, and the reports for it."""

    address: Address
    unsent: dict[Report, None] = field(factory=dict)
    in_flight: int = 0
    failures: int = 0
    sending: IDelayedCall | None = None
    """The timer that will send the unsent reports."""
    awaited: set[Report] = field(factory=set)
    """The reports that must be acknowledged or dropped before the Deferreds in `waiting` fire."""
    waiting: list[Deferred[None]] = field(factory=list)


class ReportQueue:
    """Sends a worker's reports to schedulers, and retries them. `on_idle` is called when none is left."""

    def __init__(
        self,
        reactor: Any,
        pool: ConnectionPool,
        on_idle: Callable[[], None],
        choose_timeout: float = 0.0,  # unused; released callers pass it
        max_outcomes: int = MAX_OUTCOMES,
        max_waiting: int = MAX_WAITING,
        at_once: int = MAX_REPORTS_IN_FLIGHT,
    ) -> None:
        self.max_outcomes = max_outcomes
        self.max_waiting = max_waiting
        self.at_once = at_once
        self.undelivered = 0
        """The number of reports that were dropped."""
        self._reactor = reactor
        self._pool = pool
        self._on_idle = on_idle
        self._numbers = count()
        self._waiting: dict[Report, None] = {}
        self._schedulers: dict[Address, _Scheduler] = {}
        self._outcomes: OrderedDict[str, tuple[Address, Report]] = OrderedDict()
        """The newest acknowledged outcomes, each with its scheduler's address, by run id."""
        self._bytes = 0

    @property
    def waiting(self) -> int:
        """The number of reports that no scheduler has acknowledged."""
        return len(self._waiting)

    def stop(self) -> None:
        """Drop the waiting reports."""
        self._waiting.clear()
        for scheduler in self._schedulers.values():
            scheduler.unsent.clear()
            scheduler.awaited.clear()
            if scheduler.sending is not None:
                scheduler.sending.cancel()
        self._schedulers.clear()

    def tell(
        self, address: Address, message: Request, request: Execute, soon: bool = True, at: float | None = None
    ) -> None:
        """Queue a report for the scheduler at `address`.

        If the scheduler does not know the run, it also gets the run's `request`. Without `soon`, sending may wait for
        the next reactor iteration. `at` is the time of the event, and defaults to now.
        """
        scheduler = self._schedulers.get(address)
        if scheduler is None:
            scheduler = self._schedulers[address] = _Scheduler(address)
        if len(self._waiting) >= self.max_waiting:
            self._drop(next(iter(self._waiting)))
            self.undelivered += 1
        at = self._reactor.seconds() if at is None else at
        report = Report(next(self._numbers), scheduler, message, request, at)
        self._waiting[report] = scheduler.unsent[report] = None
        if scheduler.failures and (scheduler.sending is not None or scheduler.in_flight):
            return  # it follows those that are retried
        if soon:
            self._send(scheduler)
        elif scheduler.sending is None:
            scheduler.sending = self._reactor.callLater(0, self._send_waiting, scheduler)

    def redirect(self, address_of: Callable[[Execute], Address]) -> None:
        """Move reports and kept outcomes to the scheduler that now has their runs."""
        self._outcomes = OrderedDict(
            (run, (address_of(each.request), each)) for run, (_, each) in self._outcomes.items()
        )
        for report in list(self._waiting):
            if (to := address_of(report.request)) != report.to.address:
                self._drop(report)
                self.tell(to, report.message, report.request, at=report.at)

    def _drop(self, report: Report) -> None:
        self._waiting.pop(report, None)
        report.to.unsent.pop(report, None)
        self._forget(report)

    def tell_outcomes(self, scheduler: Address, life: str) -> None:
        """Resend the retained outcomes of finished runs to a scheduler that may not know them.

        `life` identifies the scheduler's current incarnation. Runs that this incarnation has started are skipped. If
        `life` is empty, nothing is sent.
        """
        for to, report in list(self._outcomes.values()) if life else ():
            if to == scheduler and not report.request.began_in(life):
                self.tell(scheduler, report.message, report.request, at=report.at)

    def when_told(self, address: Address) -> Deferred[None]:
        """Return a Deferred that fires once the reports now pending for a scheduler are acknowledged or dropped.

        Another call for that scheduler makes it wait for the reports that are pending then, too. It never fires if
        `stop` comes first.
        """
        scheduler = self._schedulers.get(address)
        if scheduler is None:
            return succeed(None)
        scheduler.awaited = {report for report in self._waiting if report.to is scheduler}
        if not scheduler.awaited:
            return succeed(None)
        done: Deferred[None] = Deferred()
        scheduler.waiting = [each for each in scheduler.waiting if not each.called] + [done]
        if scheduler.failures and scheduler.sending is not None:
            scheduler.sending.cancel()
            self._send_again(scheduler)
        return done

    def _keep(self, to: Address, report: Report) -> None:
        run = report.request.meta.run
        if report.request.known:
            report.request = replace(report.request, known=())  # no later step reads them
        report.bytes = len(report.request.input)
        for step in report.request.chain:
            report.bytes += len(step.output) + 800 + 400 * len(step.records)
        if run in self._outcomes:
            self._bytes -= self._outcomes.pop(run)[1].bytes
        self._outcomes[run] = (to, report)
        self._bytes += report.bytes
        while len(self._outcomes) > self.max_outcomes or self._bytes > MAX_OUTCOME_BYTES:
            _, (_, oldest) = self._outcomes.popitem(last=False)
            self._bytes -= oldest.bytes

    def _send_waiting(self, scheduler: _Scheduler) -> None:
        scheduler.sending = None
        self._send(scheduler)

    def _send(self, scheduler: _Scheduler) -> None:
        """Send a scheduler's unsent reports, until `at_once` are in flight."""
        for report in list(islice(scheduler.unsent, self.at_once - scheduler.in_flight)):
            del scheduler.unsent[report]
            scheduler.in_flight += 1
            self._ask(report, self._dated(report), partial(self._answered, report))

    def _ago(self, report: Report) -> float:
        now: float = self._reactor.seconds()
        return min(max(0.0, now - report.at), MAX_REPORT_AGE_SECONDS)

    def _dated(self, report: Report) -> Request:
        fresh = self._reactor.seconds() - report.at <= FRESH_REPORT_SECONDS
        return report.message if fresh else aged(report.message, self._ago(report))

    def _ask(self, report: Report, message: Request, take: Taker) -> None:
        to = report.to.address
        self._pool.send(to.host, to.port, message, REPORT_TIMEOUT, take)

    def _answered(self, report: Report, came: Reply | DidaError) -> None:
        if isinstance(came, Error) and came.code == errors.NO_SUCH_RUN:
            adopt = adoption(report.message, report.request, round(self._ago(report), 3))
            self._ask(report, adopt, partial(self._adopted, report))
        else:
            self._acknowledged(report, came)

    def _adopted(self, report: Report, came: Reply | DidaError) -> None:
        if isinstance(came, DidaError | Error):
            self._acknowledged(report, came)
        else:
            self._ask(report, self._dated(report), partial(self._acknowledged, report))

    def _acknowledged(self, report: Report, reply: Reply | DidaError) -> None:
        """Handle the reply to a report. Even an error reply acknowledges it.

        Without a reply it is sent again, unless it is too long to send. So is one that is forbidden, since the
        scheduler may yet admit this worker, unless its machine has been removed.
        """
        if isinstance(reply, (DidaError, Error)):  # a union would be built anew for every report
            is_unanswered = isinstance(reply, DidaError) and reply.code != errors.LINE_TOO_LONG
            if is_unanswered or (reply.code == errors.FORBIDDEN and not reply.object.get("removed")):
                self._unacknowledged(report)
                return
            self.undelivered += 1
            what = verb_of(type(report.message))
            text = "{what} of run {run} did not get to {to}: {code} {why}"
            run, why = report.request.meta.run, " ".join(reply.words)
            _log.warn(text, what=what, run=run, to=report.to.address, code=reply.code, why=why)
        elif isinstance(report.message, (Ended, Failed)) and not reply.words:
            self._keep(report.to.address, report)
        scheduler = report.to
        scheduler.in_flight -= 1
        if scheduler.failures:
            scheduler.failures = 0
            if scheduler.sending is not None:
                scheduler.sending.cancel()
                scheduler.sending = None
        if scheduler.sending is None and scheduler.unsent:
            self._send(scheduler)
        waited = self._waiting.pop(report, report) is None
        self._forget(report)
        if waited and not self._waiting:
            self._schedulers.clear()
            self._on_idle()

    def _forget(self, report: Report) -> None:
        """Remove a report that was acknowledged or dropped, and notify those that wait for it."""
        scheduler = report.to
        scheduler.awaited.discard(report)
        if not scheduler.awaited:
            waiting, scheduler.waiting = scheduler.waiting, []
            for each in waiting:
                if not each.called:
                    each.callback(None)

    def _unacknowledged(self, report: Report) -> None:
        """Requeue a report that got no reply, to be sent again after a pause and in its original order."""
        scheduler = report.to
        scheduler.in_flight -= 1
        if report not in self._waiting:
            return
        scheduler.unsent[report] = None
        if not scheduler.failures or scheduler.sending is None:
            if scheduler.sending is not None:
                scheduler.sending.cancel()
            pause = RETRY_PAUSES[min(scheduler.failures, len(RETRY_PAUSES) - 1)]
            scheduler.failures += 1
            scheduler.sending = self._reactor.callLater(pause, self._send_again, scheduler)

    def _send_again(self, scheduler: _Scheduler) -> None:
        scheduler.unsent = dict.fromkeys(sorted(scheduler.unsent, key=lambda report: report.number))
        self._send_waiting(scheduler)
