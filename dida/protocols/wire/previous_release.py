"""The flags that this release writes only for nodes of 0.13.0, which take a missing flag for an ancient peer.

Nothing in this release reads them. The next release deletes this module, and the fields that it names.
"""

from __future__ import annotations

from typing import Any

Flags = dict[str, Any]

EXECUTE: Flags = {"upgraded": True}
DURABLE_STEP: Flags = {"live": True, "decides": True, "lines": True}
LEADER: Flags = {"upgraded": True, "may_postpone": True, "confirms_reads": True}
OFFER: Flags = {"deployable": True, "apps": True, "blobs": True, "semantics": 1}

HEARTBEAT_REPLY: Flags = {"transactions": True}
JOIN_CLUSTER: Flags = {"follows_list": True, "worker_tokens": True}
SYSTEM_STATE: Flags = {"honours_drain": True, "latest_defaults": "0.8"}
WORKER_TOKENS = True
"""The value of `PcsStatus.worker_tokens`."""
WORKER_DEFAULTS = "0.8"
"""The value of `WorkerStatus.defaults`."""


def storage_member(is_in_cluster: bool) -> Flags:
    """Return the flags of a storage node's `Join`, and of its replies during a view change."""
    if is_in_cluster:
        return {"transactions": True, "follows_list": True}
    return {"transactions": True}


def storage_presence(replica: int) -> Flags:
    """Return the flags of a storage node's reply to a scheduler's announcement."""
    return {"shares_commits": replica, "long_commits": True}


def roster_entry(key: str) -> Flags:
    """Return the flags of a `Roster` that admits the machine with that key."""
    return {"upgraded": frozenset({key})}
