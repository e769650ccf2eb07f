"""The SQL with which a relay reads unsent rows from the outbox table, and marks them as sent or refused.

None of it gets slower as the table grows. There is no cursor, which would skip a row that commits late, and no lock is
held while the scheduler is asked.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from dida.sql.batches import Outcomes, UnsentRow
from dida.sql.database import Connection
from dida.sql.schema import OUTBOX

PAGE_ROWS = 400
BATCH_BYTES = 700_000
"""The most bytes of requests in one batch, which must fit into a protocol line. A larger row is sent alone."""
MAX_BACKOFF = 60.0
"""The cap, in seconds, on the delay after which a refused row is due again. New rows are still sent first."""
MAX_ERROR_LENGTH = 1000

_SAME_ROWS = "id IN :ids AND request_key IN :keys"
"""The SQL condition that matches rows by both id and key.

An id alone could name a new row, after a deletion in SQLite or a failover of the database.
"""


def due_rows(connection: Connection, now: float) -> list[int]:
    """Return the ids of the next rows to send. New rows come first, so refused ones never hold them up."""
    # MySQL sorts unless the constant column is left out, and PostgreSQL unless it is named.
    order = "retry_at, id" if connection.vendor == "mysql" else "sent_at, retry_at, id"
    if connection.vendor == "postgresql":  # its statistics rarely know of a backlog, so it might sort all of it
        connection.execute("SET LOCAL enable_sort = off")
    query = f"SELECT id FROM {OUTBOX} WHERE sent_at IS NULL AND retry_at <= :now ORDER BY {order} LIMIT {PAGE_ROWS}"
    return [id for (id,) in connection.rows(query, now=now)]


def measure(connection: Connection, ids: list[int]) -> dict[int, int]:
    """Return the size of each row's request, by id. SQLite and MySQL have to read the whole text to measure it."""
    size = "LENGTH" if connection.vendor == "sqlite" else "OCTET_LENGTH"
    return dict(connection.rows(f"SELECT id, {size}(request) FROM {OUTBOX} WHERE id IN :ids", ids=ids))


def split_by_size(sizes: Mapping[int, int]) -> Iterator[list[int]]:
    """Divide the ids of rows into batches, and keep their order."""
    batch: list[int] = []
    total = 0
    for id, size in sizes.items():
        if batch and total + size > BATCH_BYTES:
            yield batch
            batch, total = [], 0
        batch.append(id)
        total += size
    if batch:
        yield batch


def read_unsent(connection: Connection, ids: list[int]) -> list[UnsentRow]:
    """Return the rows with these ids that are still unsent.

    They are filtered in Python, because a condition in SQL could make the planner scan the whole backlog.
    """
    rows = connection.rows(
        f"SELECT sent_at, id, request_key, request, created_at, attempts FROM {OUTBOX} WHERE id IN :ids", ids=ids
    )
    return sorted(UnsentRow(*columns) for sent_at, *columns in rows if sent_at is None)


def record(connection: Connection, outcomes: Outcomes, now: float) -> None:
    """Mark the rows that were sent, postpone the refused ones, and delete those whose runs were erased."""
    update = f"UPDATE {_by_id(connection)} SET"
    if outcomes.sent:
        sent_at = max(now, outcomes.leader_time)  # a clock that is behind would make the rows expire early
        sql = f"{update} sent_at = :sent_at, error = NULL WHERE {_SAME_ROWS}"
        connection.execute(sql, sent_at=sent_at, **_same(outcomes.sent))
    alike = defaultdict(list)
    for row, error in outcomes.refused:
        alike[row.attempts, error].append(row)
    for (attempts, error), rows in alike.items():
        connection.execute(
            f"{update} error = :error, attempts = :attempts, retry_at = :retry_at WHERE {_SAME_ROWS}",
            error=error[:MAX_ERROR_LENGTH].replace("\0", "\\0").encode(errors="backslashreplace").decode(),
            attempts=attempts + 1,
            retry_at=now + min(MAX_BACKOFF, 2.0 ** min(attempts, 10)),
            **_same(rows),
        )
    if outcomes.deleted:
        connection.execute(f"{_delete(connection)} WHERE {_SAME_ROWS}", **_same(outcomes.deleted))


def sent_before(connection: Connection, time: float) -> list[int]:
    """Return the ids of up to `PAGE_ROWS` rows that were sent before `time`."""
    query = f"SELECT id FROM {OUTBOX} WHERE sent_at < :time ORDER BY sent_at LIMIT {PAGE_ROWS}"
    return [id for (id,) in connection.rows(query, time=time)]


def delete_sent(connection: Connection, ids: list[int], time: float) -> None:
    """Delete rows that `sent_before` has found, unless they have been marked for resending since."""
    connection.execute(f"{_delete(connection)} WHERE id IN :ids AND sent_at < :time", ids=ids, time=time)


def _same(rows: Sequence[UnsentRow]) -> dict[str, Any]:
    return {"ids": [row.id for row in rows], "keys": [row.key for row in rows]}


def _by_id(connection: Connection) -> str:
    """Return the table expression for a statement that selects rows by id. On MySQL it forces the primary key.

    MySQL would otherwise scan a small table, and then wait for every open transaction that has inserted a row.
    """
    return f"{OUTBOX} FORCE INDEX (PRIMARY)" if connection.vendor == "mysql" else OUTBOX


def _delete(connection: Connection) -> str:
    return f"DELETE {OUTBOX} FROM {_by_id(connection)}" if connection.vendor == "mysql" else f"DELETE FROM {OUTBOX}"
