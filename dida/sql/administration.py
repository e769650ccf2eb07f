"""The SQL behind `dida outbox`: which DIDA system owns an outbox table, its unsent rows, and the admin commands.

The functions raise the ORM's errors.
"""

from __future__ import annotations

from functools import partial
from secrets import token_hex

from dida.base.addresses import HERE, is_loopback
from dida.protocols.wire.outbox import MAX_ROWS, MAX_TEXT, Backlog, Command, CommandResult, UnsentRow
from dida.scheduler.ledger.declared.identity import LOCAL_PREFIX, UNCLAIMED, foreign_owner, may_adopt, succeeds
from dida.sql.database import Connection, Database
from dida.sql.erasing import erase_results, keys_with_results
from dida.sql.errors import Failure
from dida.sql.schema import IDENTITY_KEY, OUTBOX, OWNER_KEY, RECEIPTS

_UNSENT = f"FROM {OUTBOX} WHERE sent_at IS NULL"
_CLIENT_HOST = {"postgresql": "SELECT host(inet_client_addr())", "mysql": "SELECT SUBSTRING_INDEX(USER(), '@', -1)"}


def claim(db: Database, system: str) -> str:
    """Return the name of the DIDA system that owns the outbox.

    If the outbox has no owner and `system` is not empty, `system` becomes the owner. But a system started by `dida up
    --local` never claims a database on another machine. That could be a production database that has no owner yet.
    """
    if system.startswith(LOCAL_PREFIX):
        owner = db.run(partial(_value, key=OWNER_KEY))
        if owner or not _is_on_this_machine(db):
            return owner
    return _first_value(db, OWNER_KEY, system)


def _is_on_this_machine(db: Database) -> bool:
    host = str(db.location[0] or "")
    if not host and db.vendor != "sqlite":  # PGHOST or a driver's option may name it, so ask how the server sees us
        host = db.rows(_CLIENT_HOST[db.vendor])[0][0] or ""
    return host.lower() in ("", HERE) or host.startswith("/") or is_loopback(host)


def token_of(db: Database) -> str:
    """Return the random token that identifies a database. The first call stores it there."""
    return _first_value(db, IDENTITY_KEY, token_hex(8))


def _first_value(db: Database, key: str, value: str) -> str:
    read = partial(_value, key=key)
    found = db.run(read)
    if found or not value:
        return found
    try:
        db.run(lambda connection: connection.insert(RECEIPTS, step_key=key, result=value))
    except Exception as error:
        if db.failure(error) is not Failure.DUPLICATE:
            raise
    return db.run(read)


def _value(connection: Connection, key: str) -> str:
    rows = connection.rows(f"SELECT result FROM {RECEIPTS} WHERE step_key = :key", key=key)
    return (rows[0][0] or "unknown")[:MAX_TEXT] if rows else ""


def read_backlog(db: Database, now: float) -> Backlog:
    """Return the counts of the outbox's unsent rows, and a sample of them. The `owner` field is left empty."""
    ((unsent, refused, oldest),) = db.rows(f"SELECT COUNT(*), COUNT(NULLIF(error, '')), MIN(created_at) {_UNSENT}")
    if not unsent:
        return Backlog()
    order = "NULLIF(error, '') IS NULL, id" if refused else "sent_at, retry_at, id"
    found = db.rows(f"SELECT run_id, created_at, attempts, error {_UNSENT} ORDER BY {order} LIMIT {MAX_ROWS}")
    rows = tuple(
        UnsentRow(run, _age(created, now), attempts, (error or "")[:MAX_TEXT])
        for run, created, attempts, error in found
    )
    return Backlog("", unsent, refused, _age(oldest, now), rows)


def _age(time: float, now: float) -> float:
    return round(max(0.0, now - time), 1)


def execute(db: Database, system: str, command: Command) -> CommandResult:
    """Execute a command in one transaction, during which the owner cannot change."""

    def work(connection: Connection) -> CommandResult:
        connection.execute(f"UPDATE {RECEIPTS} SET result = result WHERE step_key = :key", key=OWNER_KEY)
        owner = _value(connection, OWNER_KEY)
        is_adoption = command.action in ("adopt-send", "adopt-discard")
        if owner == system:  # A repeated adoption must not discard this system's own rows.
            return CommandResult(0 if is_adoption else _apply(connection, command))
        if is_adoption and not owner:
            connection.insert(RECEIPTS, step_key=OWNER_KEY, result=system)
        if (is_adoption and may_adopt(system, owner)) or (command.action == "resend" and succeeds(system, owner)):
            connection.execute(f"UPDATE {RECEIPTS} SET result = :new WHERE step_key = :key", new=system, key=OWNER_KEY)
            return CommandResult(_apply(connection, command), adopted=True)
        if command.runs and not _has_rows_for(connection, command):
            return CommandResult()
        refusal = UNCLAIMED if system.startswith(LOCAL_PREFIX) and not owner else foreign_owner(db.name, system, owner)
        return CommandResult(refusal=refusal[:MAX_TEXT])

    return db.run(work)


def _has_rows_for(connection: Connection, command: Command) -> bool:
    if connection.rows(f"SELECT 1 FROM {OUTBOX} WHERE run_id IN :ids", ids=list(command.runs)):
        return True
    return command.action == "erase" and bool(keys_with_results(connection, command.runs))


def _apply(connection: Connection, command: Command) -> int:
    """Apply an admin command, and return the number of outbox rows that it affected.

    `erase` also erases the results in the runs' receipts, which are not counted.
    """
    match command.action:
        case "drop":
            return connection.execute(f"DELETE {_UNSENT} AND run_id IN :ids", ids=list(command.runs))
        case "erase":
            erase_results(connection, command.runs)
            return connection.execute(f"DELETE FROM {OUTBOX} WHERE run_id IN :ids", ids=list(command.runs))
        case "resend":  # The relay looks for the run of an attempted row in the history, which knows deleted runs.
            changes = "sent_at = NULL, attempts = 1, error = NULL, retry_at = 0"
            return connection.execute(f"UPDATE {OUTBOX} SET {changes} WHERE sent_at >= :since", since=command.since)
        case "adopt-send":
            return connection.execute(f"UPDATE {OUTBOX} SET retry_at = 0 WHERE sent_at IS NULL")
        case "adopt-discard":
            return connection.execute(f"DELETE FROM {OUTBOX}")
