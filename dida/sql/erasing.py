"""Erases the results of deleted runs from their receipts, the rows that record their committed SQL steps.

The rows stay until they expire, so that their steps do not commit again.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from dida.sql.schema import RECEIPTS

if TYPE_CHECKING:
    from dida.sql.database import Connection

ERASED = "erased"
"""The marker that replaces the result in the receipt of a deleted run."""
BATCH_SIZE = 100


def keys_with_results(connection: Connection, runs: Sequence[str]) -> list[str]:
    """Return the keys of these runs' receipts that still contain a result.

    A key has the form RUN-POSITION, so the query searches ranges of the primary key. There is no index on `run_id`,
    because it would slow every step down.
    """
    keys: list[str] = []
    for batch in _batches(runs):
        bounds = {f"low{number}": f"{run}-0" for number, run in enumerate(batch)}
        bounds |= {f"high{number}": f"{run}-999999999" for number, run in enumerate(batch)}
        ranges = " OR ".join(f"step_key BETWEEN :low{number} AND :high{number}" for number in range(len(batch)))
        sql = f"SELECT step_key FROM {RECEIPTS} WHERE ({ranges}) AND run_id IN :runs AND result <> :erased"
        keys += (key for (key,) in connection.rows(sql, runs=batch, erased=ERASED, **bounds))
    return keys


def erase_results(connection: Connection, runs: Sequence[str]) -> None:
    """Erase the results and the input digests from these runs' receipts.

    The digests are erased because a short input could be guessed from its digest.
    """
    sql = f"UPDATE {RECEIPTS} SET result = :erased, digest = NULL WHERE step_key IN :keys"
    for keys in _batches(keys_with_results(connection, runs)):
        connection.execute(sql, erased=ERASED, keys=keys)


def _batches(items: Sequence[str]) -> Iterator[list[str]]:
    return (list(items[start : start + BATCH_SIZE]) for start in range(0, len(items), BATCH_SIZE))
