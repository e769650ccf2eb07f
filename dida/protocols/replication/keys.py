"""Namespaces of stored keys: users' records, the ledger's rows, and locks that belong to no record.

Internal keys begin with a reserved prefix. A user's key is stored as it is, unless it begins with that prefix too: then
it is escaped, in a way that keeps the sort order. So every string is a legal user key.
"""

from __future__ import annotations

RESERVED = "\x7fdida.7c1e9b4f."
LEDGER = RESERVED + "l"
AFTER_LEDGER = RESERVED + "m"
"""An upper bound that sorts after every key of the scheduler's ledger."""
LOCK_ONLY = RESERVED + "t"
ESCAPED = RESERVED + "u"
LEADER_ROW = LEDGER + "leader"
HEARTBEAT_ROWS = frozenset({LEADER_ROW, LEDGER + "Format/ledger"})
"""The rows that a leading scheduler writes even if it has no work."""


def stored_key(key: str, ledger: bool = False) -> str:
    """Return the key, or key prefix, under which a client's key is stored."""
    if ledger:
        return LEDGER + key
    return ESCAPED + key[len(RESERVED) :] if key.startswith(RESERVED) else key


def client_key(stored: str) -> str:
    """Convert a stored key back to the key that the client uses. This reverses `stored_key`."""
    if not stored.startswith(RESERVED):
        return stored
    return RESERVED + stored[len(ESCAPED) :] if stored.startswith(ESCAPED) else stored.removeprefix(LEDGER)
