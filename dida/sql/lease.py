"""A lease in the database, so that only one worker's relay sends its outbox rows at a time.

It only saves effort, since two relays are harmless.
"""

from __future__ import annotations

from dida.sql.database import Database
from dida.sql.errors import Failure
from dida.sql.schema import LEASE_KEY, RECEIPTS

DURATION = 3.0
"""The seconds for which a lease lasts."""


class Lease:
    """One relay's handle on the lease.

    A relay acquires the lease only when there are rows to send, so the lease causes no writes in an idle database.
    """

    def __init__(self, database: Database, holder: str) -> None:
        self._database = database
        self._holder = holder
        self._renewed = float("-inf")

    def acquire(self, now: float) -> bool:
        """Take or renew the lease at the Unix time `now`. Return False if another relay holds it."""
        if 0 <= now - self._renewed < DURATION / 3:
            return True
        found = self._database.rows(f"SELECT result, expires_at FROM {RECEIPTS} WHERE step_key = :key", key=LEASE_KEY)
        is_acquired = self._replace(now, *found[0]) if found else self._insert(now)
        if is_acquired:
            self._renewed = now
        return is_acquired

    def _replace(self, now: float, holder: str, expires_at: float) -> bool:
        is_valid = now < expires_at <= now + 2 * DURATION  # a clock that is ahead must not lock the others out
        if is_valid and holder != self._holder:
            return False
        update = f"UPDATE {RECEIPTS} SET result = :new, expires_at = :expires WHERE step_key = :key AND result = :old"
        return bool(self._database.execute(update, new=self._holder, expires=now + DURATION, key=LEASE_KEY, old=holder))

    def _insert(self, now: float) -> bool:
        row = {"step_key": LEASE_KEY, "result": self._holder, "expires_at": now + DURATION}
        try:
            self._database.run(lambda connection: connection.insert(RECEIPTS, **row))
        except Exception as error:
            if self._database.failure(error) is Failure.DUPLICATE:
                return False
            raise
        return True
