"""Detects schedulers of older releases, which would ignore a worker's reserved queues, rates or other settings."""

from __future__ import annotations

from collections.abc import Callable, Collection
from math import inf

from twisted.logger import Logger

from dida.protocols.wire.declarations import Declaration
from dida.protocols.wire.live import NEEDS_UPGRADE, SHARING_FORMAT
from dida.protocols.wire.runs import ListOperators
from dida.protocols.wire.sensitive import OLDER_NODES

PRESENCE_SECONDS = 10.0
"""For how many seconds after its last request an older scheduler is assumed to be still running.

A leader sends such a request just before it deploys code.
"""
NOT_HIDDEN = OLDER_NODES.format("an older scheduler")

_log = Logger()


class OlderSchedulers:
    """Recognizes older schedulers by their `ListOperators` requests, and warns of some settings that they ignore."""

    def __init__(self, now: Callable[[], float], is_reserved: bool, declaration: Declaration | None) -> None:
        self._now = now
        self._asked_at = -inf
        self._has_named_periodic_tasks = False
        self._has_warned_of_secrets = False
        self._warnings = [
            f"the queue {queue.name} is declared, but not fully applied: {NEEDS_UPGRADE.format(queue.sharing_limit)}"
            for queue in (declaration.queues if declaration else ())
            if queue.sharing_limit
        ]
        if is_reserved:
            self._warnings.append(f"an older scheduler gets no operators: {NEEDS_UPGRADE.format('a reserved worker')}")

    def on_request(self, request: ListOperators) -> bool:
        """Return True if an older scheduler has sent the request, and log the pending warnings if so.

        A request without `semantics` comes from a client.
        """
        if not request.semantics or request.format >= SHARING_FORMAT:
            return False
        self._asked_at = self._now()
        while self._warnings:
            _log.warn("{text}", text=self._warnings.pop(0))
        return True

    def warn_of_periodic_tasks(self) -> None:
        """Warn once that an older scheduler ignores periodic tasks.

        This warning is separate, because the tasks are known only after the application is imported.
        """
        if not self._has_named_periodic_tasks:
            self._has_named_periodic_tasks = True
            _log.warn("no periodic task runs, since {why}", why=NEEDS_UPGRADE.format("beat = true"))

    def warn_about(self, sensitive: Collection[str]) -> None:
        """Warn once that an older scheduler would show the values of `sensitive` operators, if there are any."""
        if sensitive and not self._has_warned_of_secrets:
            self._has_warned_of_secrets = True
            _log.warn("{text}", text=NOT_HIDDEN)

    @property
    def are_present(self) -> bool:
        """True if an older scheduler has asked for the operators recently."""
        return self._now() - self._asked_at < PRESENCE_SECONDS
