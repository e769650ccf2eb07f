"""Tracks the SQL outboxes on the leader. Their names are in the ledger, and their state comes from relays' reports."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from msgspec import to_builtins

from dida.errors import BadRequest
from dida.protocols.wire.outbox import Backlog, ReportOutbox
from dida.scheduler.ledger.declared import identity
from dida.scheduler.ledger.store.rows import KnownOutbox
from dida.scheduler.ledger.store.table import Table

STUCK_ROW_SECONDS = 60.0
"""The seconds after which an unsent outbox row is reported as a problem in the status."""
RELAY_TIMEOUT_SECONDS = 30.0
"""The seconds without a report after which an outbox is considered to have no relay."""
REPORT_LIFETIME = 10.0
"""The seconds after which a report from an outbox's relay (the sender of its rows) is stale.

A stale report is discarded when another relay reports on the same outbox.
"""
OUTBOX_EXPIRY_SECONDS = 3600.0
"""The seconds without a report after which an outbox is assumed to have been removed from the code.

Workers must have been running for all of that time.
"""
MAX_OUTBOXES = 20
MAX_REPORTS = 100
"""The maximum number of reports that are kept for one outbox."""


class Outboxes:
    """Tracks the SQL outboxes and their relays' reports during one leader's term, which began at `now`."""

    def __init__(self, table: Table, now: float) -> None:
        self._table = table
        self._heard = dict.fromkeys(table[KnownOutbox], now)
        self._reports: dict[str, dict[str, tuple[float, ReportOutbox]]] = {}
        """The time and content of each relay's last report, by database and relay. The newest is last."""
        self._has_workers_since = now

    @property
    def names(self) -> list[str]:
        """The sorted names of the known outboxes, which are named after their databases."""
        return sorted(self._heard)

    def on_report(self, report: ReportOutbox, now: float) -> str:
        """Take note of a report, and return its outbox's name. Raises BadRequest if there are too many outboxes."""
        system = identity.name_of(self._table)
        for row in list(self._table[KnownOutbox].values()):
            if row.system != system:  # The databases of a recovered or copied system may have other names.
                self._forget(row.id)
        name = self._name_for(report)
        if name not in self._heard and len(self._heard) >= MAX_OUTBOXES:
            raise BadRequest(f"a system can have at most {MAX_OUTBOXES} outboxes: use fewer databases")
        known = self._table[KnownOutbox].get(name)
        if system and (known is None or report.token not in ("", known.token)):
            self._table.put(KnownOutbox(name, system, report.token, report.location))
        self._heard[name] = now
        others = [
            (relay, (time, other))
            for relay, (time, other) in self._reports.get(name, {}).items()
            if relay != report.relay and now - time < REPORT_LIFETIME
        ]
        self._reports[name] = dict(others[1 - MAX_REPORTS :]) | {report.relay: (now, report)}
        return name

    def _name_for(self, report: ReportOutbox) -> str:
        """Return the name of the outbox that a report is about.

        This is its database's name, with a number appended if another database already has that name. A database that
        has moved is recognized by a random token stored in it. A recreated database is recognized by its address.
        """
        known = self._table[KnownOutbox]
        names = [report.database, *(f"{report.database}-{number + 2}" for number in range(MAX_OUTBOXES))]
        rows = [known[name] for name in names if name in known]
        same = [row for row in rows if report.token and row.token == report.token]
        same += [row for row in rows if row.location == report.location]
        same += [row for row in rows if row.id == report.database and not (row.token and report.token)]
        return same[0].id if same else next(name for name in names if name not in known)

    def tick(self, now: float, has_workers: bool) -> None:
        """Forget the outboxes that no relay has reported for `OUTBOX_EXPIRY_SECONDS`, although workers were running."""
        if not has_workers:
            self._has_workers_since = now
        for name, heard in list(self._heard.items()):
            if now - max(heard, self._has_workers_since) >= OUTBOX_EXPIRY_SECONDS:
                self._forget(name)

    def _forget(self, name: str) -> None:
        del self._heard[name]
        self._reports.pop(name, None)
        if row := self._table[KnownOutbox].get(name):
            self._table.remove(row)

    def problems(self, now: float) -> list[str]:
        """Return one line for each reason why tasks are not being sent."""
        return [problem for name in self.names for problem in self._problems_of(name, now)]

    def listing(self, now: float) -> dict[str, Any]:
        """Return the reply to the `outboxes` request, with each outbox's problems and, if it is known, its backlog."""
        outboxes = []
        for name in self.names:
            backlogs = self._backlogs(name, now)
            fields = to_builtins(backlogs[-1]) if backlogs else {}
            outboxes.append({"database": name, **fields, "problems": list(self._problems_of(name, now))})
        return {"system": identity.name_of(self._table), "outboxes": outboxes}

    def failure(self, name: str, now: float) -> str:
        """Return the error of a relay that is failing, if there is one."""
        return next((report.problem for report in self._current(name, now) if report.problem), "")

    def _current(self, name: str, now: float) -> list[ReportOutbox]:
        return [report for time, report in self._reports.get(name, {}).values() if now - time < RELAY_TIMEOUT_SECONDS]

    def _backlogs(self, name: str, now: float) -> list[Backlog]:
        return [report.backlog for report in self._current(name, now) if report.backlog is not None]

    def _problems_of(self, name: str, now: float) -> Iterator[str]:
        silence = now - self._heard[name]
        if silence >= RELAY_TIMEOUT_SECONDS:
            yield f"no worker is relaying the outbox {name}: start one, or check the database and the workers' logs"
        if failure := self.failure(name, now):
            yield f"a relay of the outbox {name} is failing: {failure}"
        backlogs = self._backlogs(name, now)
        if not backlogs:
            return
        backlog, system = backlogs[-1], identity.name_of(self._table)
        if not system:
            yield f"the outbox {name} sends nothing until all schedulers and workers are upgraded"
        elif backlog.owner not in ("", system):
            yield identity.foreign_owner(name, system, backlog.owner)
        elif backlog.unsent and backlog.oldest_wait + silence >= STUCK_ROW_SECONDS:
            yield f"a row of the outbox {name} has been unsent for over a minute: see dida outbox"
