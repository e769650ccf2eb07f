"""The name that identifies a DIDA system as the owner of SQL outboxes.

The name is in the ledger, so it survives restarts, failovers and the replacement of servers. It is not the name in
backups, because a recovery must change it: only the administrator knows whether a recovery is a drill. A recovered
system is named ORIGIN.SUFFIX after the one that it continues, and a copy gets an unrelated name.
"""

from __future__ import annotations

from dida.scheduler.ledger.store.rows import Identity
from dida.scheduler.ledger.store.table import Table

ROW = "system"
LOCAL_PREFIX = "local-"
"""The prefix of the name of a system that was started with `dida up --local`."""
UNCLAIMED = (
    "dida up --local does not claim the outbox of a database on another machine:"
    " if that database is your own, run dida outbox adopt --send"
)


def name_of(table: Table) -> str:
    """Return the system's name, which is empty until an outbox relay has asked for it."""
    row = table[Identity].get(ROW)
    return row.name if row else ""


def establish(table: Table, scheduler: str, home: str, new_name: str) -> None:
    """Name the system `new_name` if it has no name yet, or if it runs on a copy of its data.

    A copy is detected by a change of `home`, the leader's data directory. `home` is empty in a cluster, whose servers
    may be replaced.
    """
    row = table[Identity].get(ROW)
    if row is None or (home and row.homes.get(scheduler, home) != home):
        row = Identity(ROW, new_name)
        table.put(row)
    if home and scheduler not in row.homes:
        row.homes[scheduler] = home
        table.put(row)


def rename_after_recovery(table: Table, token: str, is_separate: bool) -> None:
    """Give a new name to a system that was recovered from a backup. A system without a name gets none.

    With `is_separate`, the name is just the random `token`. Otherwise it is the original system's name, a dot and
    `token`.
    """
    if name := name_of(table):
        table.put(Identity(ROW, token if is_separate else f"{_origin(name)}.{token}"))


def succeeds(system: str, owner: str) -> bool:
    """Return True if `system` was recovered from a backup, and shares its original system with `owner`.

    The result is False if `system` is `owner` itself.
    """
    return system not in (owner, _origin(system)) and _origin(system) == _origin(owner)


def may_adopt(system: str, owner: str) -> bool:
    """Return True if `system` may take over an outbox from `owner`.

    A local system (`dida up --local`) may not take over from a non-local owner. It cannot tell whether its database is
    a copy or the owner's original.
    """
    return not (owner and system.startswith(LOCAL_PREFIX)) or owner.startswith(LOCAL_PREFIX)


def foreign_owner(database: str, system: str, owner: str) -> str:
    """Return the message for an outbox that belongs to another system."""
    if not may_adopt(system, owner):
        return (
            f"the outbox {database} belongs to another system ({owner}), and dida up --local never takes it over:"
            " use a database of your own; in a copy, first empty the tables dida_outbox and dida_receipts"
        )
    if succeeds(system, owner):
        return (
            f"the outbox {database} sends nothing since the recovery: unless this is a drill, run dida outbox resend"
            " --since with a time before the backup"
        )
    return (
        f"the outbox {database} belongs to another system ({owner}), so this one sends nothing:"
        " run dida outbox adopt with --send or --discard"
    )


def _origin(name: str) -> str:
    return name.partition(".")[0]
