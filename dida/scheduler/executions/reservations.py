"""Which workers serve a queue, when some are reserved for certain queues.

A step's `label` lists what it needs of a worker, separated by spaces. A reservation is one more word of that list, so
placement has no second filter: `@checkout` stands for the workers that serve that queue, and `@` alone for those that
are not reserved. Users' labels cannot begin with that sign.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

UNRESERVED = "@"


class Reservations:
    """The queues of each reserved worker. Any other worker serves all queues."""

    def __init__(self) -> None:
        self._queues: dict[str, frozenset[str]] = {}
        self.queues: Mapping[str, frozenset[str]] = self._queues
        self._named: frozenset[str] = frozenset()

    def set(self, worker: str, queues: Collection[str]) -> bool:
        """Set the queues for which a worker is reserved; none means unreserved. Return True if that is a change."""
        if frozenset(queues) == self.queues.get(worker, frozenset()):
            return False
        self._queues[worker] = frozenset(queues)
        if not queues:
            del self._queues[worker]
        self._named = frozenset[str]().union(*self.queues.values())
        return True

    def label_for(self, queue: str) -> str:
        """Return the label that selects the workers which serve a queue. It is empty while no worker is reserved."""
        if not self.queues:
            return ""
        return UNRESERVED + queue if queue in self._named else UNRESERVED

    def serves(self, worker: str, queue: str) -> bool:
        """Return True if a worker takes the runs of a queue. For plain runs, `queue` is empty."""
        return worker not in self.queues or queue in self.queues[worker]


def has_reserved_workers(label: str) -> bool:
    """Return True if a step's label names a queue for which workers are reserved."""
    return UNRESERVED in label and not label.endswith(UNRESERVED)


def users_labels(label: str) -> str:
    """Return the user-defined labels in a step's `label`, leaving out the internal `@QUEUE` or `@` label."""
    return " ".join(each for each in label.split() if not each.startswith(UNRESERVED))


def worker_with(label: str) -> str:
    """Return a phrase for the workers that a label selects, such as "a worker with the label gpu"."""
    labels = users_labels(label).split()
    _, sign, rest = label.partition(UNRESERVED)
    queue = rest.partition(" ")[0]
    worker = f"a worker for queue {queue}" if queue else "an unreserved worker" if sign else "a worker"
    return f"{worker} with the label{'s' * (len(labels) > 1)} {' and '.join(labels)}" if labels else worker
