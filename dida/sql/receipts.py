"""Blocking SQL for the receipts table. A receipt records that a step has committed, so that it cannot commit twice.

A step's row is a receipt if it has a `result`. Otherwise it is a fence (`dida.functions.fences`), which keeps earlier
attempts from committing. A few rows belong to no step (`dida.sql.schema`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from math import ceil
from typing import TYPE_CHECKING, NamedTuple

from dida.functions.fences import is_below
from dida.functions.sql_step import receipt_suffix
from dida.process.clock import time_of_day
from dida.sql.errors import Failure
from dida.sql.schema import RECEIPTS

if TYPE_CHECKING:
    from dida.sql.database import Connection, Database

RETENTION_SECONDS = 35 * 24 * 3600
BATCH_SIZE = 500
MAX_IDLE_SECONDS = 2_000_000
"""The cap on a transaction's idle timeout, since PostgreSQL stores its timeouts as 32-bit milliseconds."""
FENCE_SECONDS = 5
"""PostgreSQL's lock timeout, in seconds, for writing a fence: a row that blocks a step's earlier attempts.

The write has to wait for the step's open transaction. After the timeout, the run reports that it is waiting. This is
also the idle timeout of the fence's own transaction.
"""
FENCE_TRIES = 10

_INSERT = (
    f"INSERT INTO {RECEIPTS} (step_key, run_id, digest, result, fence, created_at)"
    " VALUES (:key, :run, :digest, :result, :fence, :now)"
)
_REPLACE_FENCE = (
    f"UPDATE {RECEIPTS} SET digest = :digest, result = :result, fence = :fence, created_at = :now"
    " WHERE step_key = :key AND result IS NULL AND fence = :previous"
)
_IDLE = "'idle_in_transaction_session_timeout'"
_LIMIT_IDLE_TIME = f" RETURNING set_config({_IDLE}, COALESCE(NULLIF(current_setting({_IDLE}), '0'), :idle), true)"
"""A clause that sets PostgreSQL's idle-in-transaction timeout, unless one is set already.

It costs no round trip, and lasts only for the transaction, as PgBouncer requires.
"""


class Row(NamedTuple):
    """A step's row in the receipts table.

    With a `result`, it records that the step has committed. Without one, it is a fence, which blocks the step's earlier
    attempts from committing.
    """

    digest: str | None = None
    result: str | None = None
    fence: str | None = None


class Taken(Exception):
    """Another attempt has written the row first. The transaction must be rolled back."""


class Receipt:
    """Reads and writes one step's row in the receipts table."""

    def __init__(self, db: Database, key: str, run: str, leader_time: int) -> None:
        self._leader_time = leader_time
        self._db = db
        self._key = key + receipt_suffix.get()
        self._run = run

    def claim(self, connection: Connection, row: Row, previous: Row | None, idle_seconds: float | None) -> None:
        """Write the step's row, so that other attempts must wait for this transaction.

        `previous` is an existing row without a result, which is overwritten. Raises Taken if another attempt has
        written the row first. To limit the others' wait, PostgreSQL and MySQL end the transaction if it is idle for
        `idle_seconds`. If PostgreSQL already has such a timeout, that one applies instead.
        """
        sql = _INSERT if previous is None else _REPLACE_FENCE
        now = max(time_of_day(), self._leader_time)  # a clock that is behind would make the row expire early
        values = {"key": self._key, "run": self._run, "now": now, **row._asdict()}
        if previous is not None:
            values["previous"] = previous.fence
        if idle_seconds is not None:
            seconds = ceil(min(idle_seconds, MAX_IDLE_SECONDS))
            if connection.vendor == "postgresql":
                sql += _LIMIT_IDLE_TIME
                values["idle"] = f"{seconds}s"
            elif connection.vendor == "mysql":
                connection.execute(f"SET @dida_wait_timeout = @@wait_timeout, wait_timeout = {seconds}")
                connection.after_transaction("SET wait_timeout = @dida_wait_timeout")
        try:
            written = connection.execute(sql, **values)
        except Exception as error:
            if self._db.failure(error) is Failure.DUPLICATE:
                raise Taken from None
            raise
        if written != 1:
            raise Taken

    def complete(self, connection: Connection, placeholder: str, result: str) -> bool:
        """Store the result. Return False if the transaction that claimed the row has been rolled back."""
        sql = f"UPDATE {RECEIPTS} SET result = :result WHERE step_key = :key AND result = :placeholder"
        return connection.execute(sql, result=result, key=self._key, placeholder=placeholder) == 1

    def read(self) -> Row | None:
        """Return the step's row, or None if there is none. This opens a transaction, or a savepoint in an open one."""
        with self._db.begin_privately() as connection:
            rows = connection.rows(f"SELECT digest, result, fence FROM {RECEIPTS} WHERE step_key = :key", key=self._key)
        return Row(*rows[0]) if rows else None

    def fence(self, rank: str) -> str | None:
        """Block the step's earlier attempts from committing, unless an attempt has already committed.

        Return the committed result, or None if there is none. `rank` is an attempt's position among the step's
        attempts, and all lower ranks are blocked. Raises Taken if other attempts keep changing the row.

        This waits for an attempt whose transaction is still open. If the wait times out, the database's error is raised
        and nothing is blocked.
        """
        is_outermost = not self._db.in_transaction
        for _ in range(FENCE_TRIES):
            row = self.read()
            if row is not None and (row.fence is None or not is_below(row.fence, rank)):
                return row.result
            try:
                with self._db.begin_privately() as connection:
                    if is_outermost and connection.vendor == "postgresql":
                        connection.execute(f"SET LOCAL lock_timeout = '{FENCE_SECONDS}s'")
                    self.claim(connection, Row(fence=rank), row, FENCE_SECONDS if is_outermost else None)
            except Taken:
                continue
            return None
        raise Taken("other attempts keep changing the step's receipt")


def delete_old_receipts(db: Database, kept: Callable[[list[str]], set[str]], now: float) -> Iterator[None]:
    """Delete the expired rows of the receipts table, and yield after each batch.

    `kept` takes run ids, and returns the ids that the scheduler still knows. The rows of these runs are not deleted.
    """
    before = now - RETENTION_SECONDS
    last_time, last_key = 0.0, ""
    while rows := db.rows(
        f"SELECT created_at, step_key, run_id FROM {RECEIPTS}"
        " WHERE created_at < :before AND created_at >= :time AND (created_at > :time OR step_key > :key)"
        f" ORDER BY created_at, step_key LIMIT {BATCH_SIZE}",
        before=before,
        time=last_time,
        key=last_key,
    ):
        known = kept(sorted({run for _, _, run in rows}))
        if keys := [key for _, key, run in rows if run not in known]:
            sql = f"DELETE FROM {RECEIPTS} WHERE step_key IN :keys AND created_at < :before"
            db.execute(sql, keys=keys, before=before)
        last_time, last_key, _ = rows[-1]
        yield
