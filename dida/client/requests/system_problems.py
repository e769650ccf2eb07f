"""The rules that find what makes a system `degraded`: its machines, its election, and each of its nodes."""

from __future__ import annotations

from collections.abc import Iterator

from dida.client.requests.disagreements import (
    differing_clocks,
    differing_stores,
    failed_election,
    is_adding_store,
    last_majority,
)
from dida.client.requests.node_links import alive_behind_links
from dida.client.requests.node_problems import node_problems
from dida.client.requests.statuses import Statuses, host_of, located
from dida.protocols.wire.loading import describe
from dida.protocols.wire.status import SchedulerStatus, StorageStatus

_CERTIFICATE_TIME_ERRORS = ("not yet valid", "not valid yet", "has expired", "certificate expired")
"""Phrases in TLS errors which mean that a certificate is expired or not yet valid by one side's clock."""


def system_problems(system: Statuses) -> Iterator[str]:
    """Yield the reasons why the system needs attention, apart from its links and outages."""
    machines = [machine for machine in system.machines if machine.state == "ready"]
    members = [machine for machine in machines if machine.servers is not None]
    absent = [
        name
        for first in members[:1]
        for name in first.servers or ()
        if all(name in (it.absent or ()) for it in members)
    ]
    yield from (f"the server {name} has not joined" for name in absent)
    for name in members[0].unrevoked if members else ():
        if all(name in it.unrevoked for it in members):
            yield f"the former server {name} still has valid keys: unless it is just leaving, run dida remove {name}"

    hosts = {host_of(machine) for machine in system.machines if members}
    off = hosts - {host_of(node) for node in system.all if node.has_replied and node.role != "http"}
    yield from (f"the machine {name} does not answer" for name in sorted(off))
    for node in system.all:
        if any(text in node.problem for text in _CERTIFICATE_TIME_ERRORS):
            yield f"the certificate of {host_of(node)} is not valid at this time: check its clock, and this machine's"
    yield from _expiring_authorities(system)

    dead = presumed_dead(system)
    places = {node.id: located(node) for node in system.storage if members}
    for node in system.all:
        if host_of(node) not in (*off, *absent):
            yield from node_problems(node, node.id in dead, places)
    if not members:  # the workers of a cluster come and go with their machines
        retired = {id for machine in machines for id in machine.retired}  # others may still count them as dead
        known = {node.id for node in system.all} | retired | alive_behind_links(system)
        yield from (f"{id} is dead" for id in dead if id not in known)

    if {scheduler.leading for scheduler in system.schedulers} - {None} == {False}:
        yield from [*failed_election(system.schedulers), *_loading(system)] or ["no scheduler leads"]
    yield from differing_clocks(system.all)
    if not is_adding_store(system):
        yield from differing_stores(system.schedulers)
    if not absent:  # a cluster that is still being founded has lost nobody
        yield from last_majority(node for node in system.storage if node.dead)


def _expiring_authorities(system: Statuses) -> Iterator[str]:
    """Yield each warning about a CA once, with a node that has it. Some nodes may have a renewed `ca.pem` already."""
    for text in dict.fromkeys(node.authority_problem for node in system.all if node.authority_problem):
        first, *others = (node for node in system.all if node.authority_problem == text)
        more = f" and {len(others)} more" if others else ""
        yield f"{text} (reported by {located(first)}{more})"


def presumed_dead(system: Statuses) -> list[str]:
    """Return the ids of the nodes on which a storage node or a scheduler has given up."""
    ids = []
    for node in system.all:
        if isinstance(node, StorageStatus):
            ids += node.dead
        elif isinstance(node, SchedulerStatus):
            ids += node.dead + node.awaited
    return list(dict.fromkeys(ids))


def _loading(system: Statuses) -> Iterator[str]:
    total = max((node.ledger_rows or 0 for node in system.storage), default=0)
    for scheduler in system.schedulers:
        if scheduler.loading is not None:
            yield f"the new leader {scheduler.id} is loading the ledger: {describe(scheduler.loading, total)}"
