"""Builds the replies to `inspect stats` and `inspect active_queues`, each for the workers that share a node name."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from kombu.entity import Exchange, Queue
from kombu.utils import json

from dida.celery.message import operator_name
from dida.celery.nodes import Node
from dida.celery.settings import queue_names
from dida.client.results import QueueInfo


def stats_of(nodes: Sequence[Node], applications: Sequence[Any]) -> dict[str, Any]:
    """Return the fields of Celery's `stats` reply that apply to DIDA. `pid` is that of the first worker."""
    first = nodes[0].stats
    names = {operator_name(name): name for app in applications for name in app.tasks}
    total: Counter[str] = Counter()
    for node in nodes:
        for name, count in node.stats.get("totals", {}).items():
            if not name.startswith("dida."):
                total[names.get(name, name)] += count
    pool: dict[str, Any] = {"max-concurrency": sum(node.stats["concurrency"] for node in nodes)}
    if "processes" in first:
        pool["processes"] = [pid for node in nodes for pid in node.stats.get("processes", ())]
        pool["max-tasks-per-child"] = first["max_steps"] or "N/A"
    return {"uptime": first["uptime"], "pid": first["pid"], "pool": pool, "total": dict(total)}


def queues_of(nodes: Sequence[Node], existing: Sequence[QueueInfo], applications: Sequence[Any]) -> list[Any]:
    """Return the queues from which the workers take tasks.

    A queue that does not exist yet is included if the settings name it or a worker is reserved for it. DIDA creates a
    queue with its first task, but some applications send no task until they see a worker on the queue.
    """
    known = {queue.name: queue for queue in existing}
    names = {*known, *(name for app in applications for name in queue_names(app))}
    names.update(name for node in nodes for name in node.queues)
    served = [name for name in sorted(names) if any(_takes(node, name, known.get(name)) for node in nodes)]
    declared = {name: queue for app in applications for name, queue in app.amqp.queues.items()}
    queues = [declared.get(name) or Queue(name, Exchange(name), name) for name in served]
    return [json.loads(json.dumps(queue.as_dict(recurse=True))) for queue in queues]


def _takes(node: Node, name: str, queue: QueueInfo | None) -> bool:
    if queue is not None and (queue.paused or queue.undeclared or (queue.on and queue.on not in node.labels)):
        return False
    return node.serves(name)
