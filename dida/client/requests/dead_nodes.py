"""Completes the nodes' statuses with what each process-creation service (PCS) knows of dead and restarting ones."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import to_builtins

from dida.base.addresses import is_transient
from dida.client.requests.statuses import Statuses
from dida.protocols.wire.node_entry import NodeEntry

Node = Mapping[str, Any]
"""A node's status as JSON, which commands print with all its fields."""

CRASH_LOOP_FAILURES = 3
"""The number of consecutive failures after which a node is reported as "keeps dying"."""
_ROLES = ("storage", "worker", "scheduler", "pcs", "http")


def with_the_dead(nodes: Sequence[Node]) -> list[Node]:
    """Return the node statuses, completed with what each process-creation service (PCS) knows.

    - A node that its PCS reports as dead is listed with the state `dead`.
    - A gateway's entry gets the status that the gateway has reported to its PCS.
    - A worker in a planned restart gets the field `restarting`. While it is down, its state is `starting`.
    - A `dida worker` is left out if neither this client nor any scheduler can reach it.
    """
    system = Statuses(node for node in nodes if node["role"] in ("scheduler", "pcs"))
    alive = {id for scheduler in system.schedulers for id in scheduler.alive}
    nodes = [node for node in nodes if node["state"] != "silent" or node["id"] in alive or not is_transient(node["id"])]
    found = {(node["role"], node["id"] or node["url"]): node for node in nodes}
    for machine in system.machines:
        for id, told in machine.gateways.items():
            if ("http", id) in found:
                found["http", id] = {**found["http", id], **to_builtins(told)}

    for entry in (entry for machine in system.machines for entry in machine.failed):
        known = found.get(key := (entry.role, entry.id))
        replied = known if known is not None and "pid" in known else None
        named = _named(entry.id, entry.role, entry.url)
        if entry.state == "ended" and (replied is None or replied["pid"] == entry.pid):
            found[key] = {**named, "state": "dead", "problem": _cause(entry)}
        elif entry.state != "ended" and (known is None or known["state"] != "ready"):
            found[key] = {**(replied or named), "state": "starting", "problem": _cause(entry)}

    for machine in system.machines:
        for id in machine.restarting:
            known = found.get(("worker", id))
            if known is None or known["state"] in ("dead", "silent"):
                url = known["url"] if known else machine.url  # until it registers, only its machine is known
                known = {**_named(id, "worker", url), "state": "starting"}
            found["worker", id] = {**known, "restarting": True}
    return sorted(
        found.values(), key=lambda node: _ROLES.index(node["role"]) if node["role"] in _ROLES else len(_ROLES)
    )


def _named(id: str, role: str, url: str) -> Node:
    """Return the entry of a node that has not replied."""
    return {"id": id, "role": role, "url": url} if url else {"id": id, "role": role}


def _cause(entry: NodeEntry) -> str:
    """Describe why a node is not ready, given the entry that its process-creation service (PCS) reports for it."""
    last = entry.last_failure
    if entry.failures >= CRASH_LOOP_FAILURES:
        return f"it keeps dying, last with {last}"
    if entry.state != "ended":
        return f"it was restarted after {last}" if last else ""
    if entry.restarting:
        return f"{last}; it will be restarted"
    return f"{last or entry.ended}; it stays down until dida restart {entry.id}"
