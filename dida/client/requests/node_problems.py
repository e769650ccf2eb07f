"""The rules that find the problems of a single node, which make the system `degraded`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from dida.base.disk_space import is_nearly_full
from dida.client.requests.statuses import host_of, located
from dida.protocols.wire.status import NodeStatus, PcsStatus, SchedulerStatus, StorageStatus, WorkerStatus

_FAULTS = {"runs": "cannot save runs", "history": "cannot write its history", "blobs": "cannot sweep the blob store"}


def node_problems(node: NodeStatus, is_presumed_dead: bool, places: Mapping[str, str]) -> Iterator[str]:
    """Yield one node's problems. `places` describes each storage node of a cluster and its machine, by id."""
    id = node.id or node.url
    if isinstance(node, WorkerStatus) and node.restarting:
        yield f"{id} is restarting"
    elif node.state == "dead":
        yield f"{id} is dead ({node.problem})"
    elif node.state == "silent":
        yield f"{id} is dead" if is_presumed_dead else f"{id} does not answer"
    elif node.state == "starting":
        yield from _why_not_ready(node, id, places)

    match node:
        case StorageStatus():
            yield from _storage_problems(node, id)
        case SchedulerStatus():
            yield from (f"{id} {_FAULTS.get(part, f'has a problem with {part}')}" for part in node.faults)
        case WorkerStatus():
            yield from _worker_problems(node, id)
        case PcsStatus():
            yield from node.data_loss + node.problems  # these name their machine already
            return
    yield from (f"{text} (reported by {located(node)})" for text in node.problems)


def _why_not_ready(node: NodeStatus, id: str, places: Mapping[str, str]) -> Iterator[str]:
    why = node.problem
    if isinstance(node, StorageStatus):
        if node.disk is not None and node.disk.left_out:
            return  # the message about its slow disk says so
        if not why and node.waits_for:
            why = "it waits for " + ", ".join(places.get(each, each) for each in node.waits_for)
    yield f"{id} is not ready ({why})" if why else f"{id} is not ready"


def _worker_problems(worker: WorkerStatus, id: str) -> Iterator[str]:
    if worker.app_problem:
        yield f"{id} cannot import its application: {worker.app_problem}"
    for engine, condition in (worker.engines or {}).items():
        if not condition.startswith("connected"):
            yield f"{id} cannot use the engine {engine}: {condition}"
    if worker.schedulers and not worker.restarting and "registered" not in worker.schedulers.values():
        yield f"{id} is registered at no scheduler"


def _storage_problems(node: StorageStatus, id: str) -> Iterator[str]:
    if node.nearly_full:
        yield f"{id} is nearly out of memory"
    if (disk := node.disk) is None:
        return
    if disk.missing:
        yield f"the data of {located(node)} has vanished from {disk.folder}: mount its disk, and restart it"
    if disk.full:
        advice = "" if host_of(node) == "localhost" else f": make room on {host_of(node)}"
        yield f"the disk of {node.id} is full{advice}"
    elif disk.size is not None and disk.free is not None and is_nearly_full(disk.free, disk.size):
        yield f"the disk of {located(node)} is nearly full, with {disk.free >> 20:,} MiB free: make room on it"
    if disk.slow is not None:
        effect = ", so the node is left out for now" if disk.left_out else ""
        yield f"the disk of {located(node)} is slow ({disk.slow:.2g} s for a sync){effect}: check or replace it"
