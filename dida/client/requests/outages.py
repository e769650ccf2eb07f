"""The rules that find what makes a system `down`."""

from __future__ import annotations

from collections.abc import Iterator

from dida.base.addresses import is_transient
from dida.client.requests.disagreements import (
    failed_election,
    split_storage,
    stalled_storage,
)
from dida.client.requests.statuses import Statuses
from dida.protocols.wire.status import WorkerStatus


def is_scaled_to_zero(system: Statuses) -> bool:
    """Return True for a cluster that has no permanent workers, and no work that needs a worker.

    Workers started with `dida worker` do not count as permanent.
    """
    has_own_workers = any(not is_transient(worker.id) for worker in system.workers)
    is_idle = [scheduler.needs_workers is False for scheduler in system.schedulers if scheduler.has_replied]
    return system.is_cluster and not has_own_workers and bool(is_idle) and all(is_idle)


def outages_of(system: Statuses) -> Iterator[str]:
    """Yield the reasons why the system is down.

    A role that has no nodes, such as the scheduler in a storage-only system, does not count as down. But a system with
    a scheduler needs a worker, unless it is a cluster that is scaled to zero.
    """
    serving = {node.group for node in system.storage if node.state == "ready"}
    if system.storage and not serving:
        yield "no storage node is serving"
    yield from stalled_storage(system)
    if system.schedulers and not any(node.state == "ready" for node in system.schedulers):
        yield "no scheduler is ready"
    needs_worker = (system.workers or system.schedulers) and not is_scaled_to_zero(system)
    if needs_worker and not any(_serves(worker) or worker.restarting for worker in system.workers):
        yield "no worker is ready"

    groups = {node.group for node in system.storage if node.group is not None}
    groups.update(number + 1 for node in system.storage for number in range(node.groups))  # the dead name none
    for group in sorted(groups - serving) if serving else ():
        yield f"no storage node of group {group} is serving"
    yield from split_storage(system.storage)
    yield from failed_election(system.schedulers)


def _serves(worker: WorkerStatus) -> bool:
    return worker.state == "ready" and not (worker.draining or worker.import_overdue)
