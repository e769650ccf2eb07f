"""Which scheduler a worker reports to: the leader of the highest term takes over the runs of those before it."""

from __future__ import annotations

from dida.base.addresses import Address
from dida.errors import Unavailable
from dida.protocols.wire.chains import Execute, ReportTo

MAX_SCHEDULERS = 100


class KnownLeader:
    """A worker's knowledge of the leading scheduler, which decides where it sends its reports."""

    def __init__(self) -> None:
        self._leader = ReportTo("")
        self._incarnations: dict[str, str] = {}
        """The incarnation of each scheduler that does not claim to lead, by URL.

        Such a scheduler remains in charge of the plain runs that it starts.
        """

    @property
    def url(self) -> str:
        """The leader's URL; empty if none is known."""
        return self._leader.url

    @property
    def term(self) -> int:
        """The highest term of any leader that has contacted this worker, or 0 if none has."""
        return self._leader.term

    @property
    def has_been_called(self) -> bool:
        """True once any scheduler has connected to this worker."""
        return bool(self._leader.url or self._incarnations)

    def on_report(self, report: ReportTo) -> None:
        """Note that a scheduler has connected, or has a new role."""
        self._incarnations.pop(report.url, None)
        if not report.term:
            self._incarnations[report.url] = report.life
            if len(self._incarnations) > MAX_SCHEDULERS:
                del self._incarnations[next(iter(self._incarnations))]
        elif report.term >= self._leader.term:
            self._leader = report

    def check(self, request: Execute) -> None:
        """Raise Unavailable if a durable step's request comes from a leader that has been replaced.

        A step that such a leader started earlier is still accepted if another worker passes it on.
        """
        if (
            request.durable_step
            and request.durable_step.term < self._leader.term
            and request.epoch.by in ("", request.life)
        ):
            raise Unavailable(f"the leader is now {self._leader.url}")

    def scheduler_of(self, request: Execute) -> str:
        """Return the URL of the scheduler that has the request's run now."""
        url = request.meta.scheduler
        if request.durable_step is not None:
            return self._leader.url if request.durable_step.term < self._leader.term else url
        return self._leader.url if url in self._leader.aliases and self._incarnations.get(url) != request.life else url

    def address_of(self, request: Execute) -> Address:
        """Return the address of the scheduler that is now responsible for the request's run."""
        return Address.parse(self.scheduler_of(request))
