"""Evaluates a `commit` request against the store: which checks fail, which rows it writes, and what its reply is.

These functions take no locks. `dida.storage.replication.commit.coordinator` locks the keys.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from dida.base.timestamps import Timestamp
from dida.base.versions import Version
from dida.protocols.replication.keys import LEDGER, client_key
from dida.protocols.replication.records import Record, Row, Transaction
from dida.protocols.wire.messages import No, Ok
from dida.storage.replication.records.store import Store
from dida.storage.replication.records.tombstones import Tombstones


def stale_keys(transaction: Transaction, store: Store) -> dict[str, str | None]:
    """Return the current version (None: absent) of every key whose check fails."""
    stale = {}
    for key, expected in transaction.checks.items():
        entry = store.current(key)
        version = entry.version if entry is not None else None
        if version != expected:
            stale[client_key(key)] = str(version) if version is not None else None
    return stale


def validate(transaction: Transaction, store: Store, after: Timestamp) -> Ok | No:
    """Return the reply to a `commit` request that writes nothing, because it is read-only or a check fails."""
    stale = stale_keys(transaction, store)
    return No((), {"stale": stale, "after": after}) if stale else Ok((), {"versions": {}, "after": after})


def in_the_way(keys: Iterable[str]) -> No:
    """Build the `no` reply for a scheduler's commit that is blocked by some user records.

    The reply lists the `keys` of those records as stale. The commit is refused at once, instead of waiting.
    """
    return No((), {"stale": dict.fromkeys(map(client_key, keys))})


def rows_of(
    transaction: Transaction,
    store: Store,
    bases: Mapping[str, Version],
    tombstones: Tombstones,
) -> tuple[Row, ...]:
    """Build the rows of a commit's record, at least one for each key that it checks or writes.

    `bases` has the newest version of each key that has one, including tombstones.
    """
    rows: list[Row] = []
    checks, writes, ledger = transaction.checks, transaction.writes, transaction.ledger
    for key in transaction.keys:
        base = bases.get(key)
        older = (base.number, base.replica) if base else None
        reported = key in writes and (not ledger or (key in checks and key.startswith(LEDGER)))
        if key not in transaction.earlier and writes.get(key) is not None:
            rows.append(Row(key, tombstones.next_number(store, key, base), writes[key], older, reported))
            continue
        count = len(rows)
        for value in (*transaction.earlier.get(key, ()), writes[key]) if key in writes else ():
            if len(rows) > count:
                if value is not None or rows[-1].value is not None:
                    rows.append(Row(key, rows[-1].number + 1, value, older, reported))
            elif value is not None or store.current(key) is not None:
                rows.append(Row(key, tombstones.next_number(store, key, base), value, older, reported))
        if len(rows) == count:
            rows.append(Row(key, 0, None, older, reported))
    return tuple(rows)


def committed_versions(record: Record) -> dict[str, str | None]:
    """Return the `versions` of the reply to a commit."""
    rows = [row for row in record.rows if row.reported]
    return {client_key(row.key): f"{row.number}.{record.replica}" if row.number else None for row in rows}


def user_versions(record: Record) -> dict[str, list[str]]:
    """Return the new versions that a scheduler's commit gives to user records, by key and oldest first."""
    versions: dict[str, list[str]] = {}
    for row in record.rows:
        if row.number and not row.key.startswith(LEDGER):
            versions.setdefault(client_key(row.key), []).append(f"{row.number}.{record.replica}")
    return versions
