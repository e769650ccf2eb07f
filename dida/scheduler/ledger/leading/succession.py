"""Decides when a standby takes over, and for how long earlier leaders may then still act on their leases.

Any takeover is safe for the ledger, since the leader row is its fence. So these rules only have to leave a leader alone
that is merely slow. tests/models/test_handover_model.py checks the rules for leases.
"""

from __future__ import annotations

from math import inf

from msgspec import Struct

from dida.base.timestamps import Timestamp

TAKEOVER = 4.0
"""Seconds for which a standby must see the leader row unchanged."""
HEARTBEAT = 1.0


class Leader(Struct, frozen=True, omit_defaults=True):
    """The leader row."""

    url: str
    life: str
    term: int
    """At least the time of the takeover in milliseconds, so that it also grows across the restore of a backup."""
    urls: tuple[str, ...]
    """Of recent leaders: workers redirect their reports for these."""
    beat: int = 0
    staged: int = 0
    """The number of staging records of a batch that is committed but not yet applied."""
    after: Timestamp = {}
    busy: float = 0.0
    """Further seconds that standbys must wait while commits are slow, or while an older release indexes its rows."""
    upgraded: bool = False
    """True if all schedulers were known to be newer than release 0.2, so that a successor need not wait to find out."""
    may_postpone: bool = False
    """True if they were all known to understand format 4."""
    format: int = 0
    """The newest format that they were all known to understand. Releases before 0.5 leave it out."""
    rates_since: float = 0.0
    """The time of day since which all leaders have stored the starts of slow rates. One that does not drops this."""
    workers: int = 0
    """The number of workers that the leader could reach, so that a successor knows how many to wait for."""
    released: bool = False
    """True if the leader has stopped, and has given up its lease."""
    earlier_lease: float = 0.0
    """The seconds for which the lease of an earlier leader may still last."""
    confirms_reads: bool = False
    """True if it may be deposed during its lease, since it reads this row before it says that a run is missing."""

    @property
    def known_format(self) -> int:
        """The same, also from the row of an older release. It is 0 if the row does not tell, as in a new ledger."""
        if self.format:
            return self.format
        if self.may_postpone:
            return 4
        return 3 if self.upgraded else 0


class Succession:
    """What one standby has seen of the current leader."""

    def __init__(self) -> None:
        self._row: Leader | None = None
        self._changed_at = self._stalled_until = -inf
        self._change_asked_at = -inf
        """When the read began that has shown the last change."""
        self._has_seen_commit = False
        self._reached_at = -inf
        """When the leader of this term last answered a ping."""
        self._is_refusing = False

    def on_read(self, row: Leader, asked: float, now: float) -> None:
        """Take the leader row, which was asked for at that time."""
        before, self._row = self._row, row
        if now - asked > HEARTBEAT:
            self._stalled_until = now
        if row == before:
            return

        self._changed_at = now
        self._change_asked_at = asked
        self._has_seen_commit |= before is not None
        if before is None or before.term != row.term:
            self._reached_at = -inf
            self._is_refusing = False

    def on_ping(self, term: int, is_refused: bool, now: float) -> None:
        """Note that the leader of a term has answered, or that its port has refused the connection.

        A refusal counts only after an answer. Otherwise two schedulers with a firewall between them would keep
        deposing each other.
        """
        if self._row is None or self._row.term != term:
            return
        self._is_refusing = is_refused and self._reached_at > -inf
        if not is_refused:
            self._reached_at = now

    def is_due(self, now: float, is_splittable: bool, is_server_removed: bool) -> bool:
        """Return True if the standby should take over. `is_server_removed` is the storage's verdict on the leader's."""
        row = self._row
        assert row is not None
        if is_splittable and self._has_seen_commit:
            return False
        if row.released or (self._is_refusing and row.confirms_reads):
            return True

        # A stall of the storage also stalls a leader, unless the silence of that leader's own machine was its cause.
        since = max(self._changed_at, self._stalled_until)
        if is_server_removed and row.confirms_reads and now >= self._reached_at + TAKEOVER - HEARTBEAT:
            since = self._change_asked_at
        return now - since >= TAKEOVER + row.busy

    def leases_end(self, own_url: str) -> float:
        """Return the time from which no earlier leader can believe that it leads."""
        row = self._row
        if row is None:
            return -inf
        has_ended = row.released or row.url == own_url  # this process has its predecessor's port
        return self._changed_at + max(row.earlier_lease, 0.0 if has_ended else TAKEOVER + row.busy)
