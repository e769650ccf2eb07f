"""The tree of durable runs, in which the calls and compensations of a flow are its children."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from dida.scheduler.ledger.store.rows import Job


class Families:
    """Finds the ancestors and the open children of runs."""

    def __init__(self, get: Callable[[str], Job | None]) -> None:
        self._get = get
        self.children: dict[str, dict[Job, None]] = {}
        """Maps a run's id to its open children. A run without any has no entry."""

    def add(self, job: Job) -> None:
        """Register an open run as a child of its parent."""
        self.children.setdefault(job.parent, {})[job] = None

    def remove(self, child: Job) -> None:
        """Note that a child has ended."""
        del self.children[child.parent][child]
        if not self.children[child.parent]:
            del self.children[child.parent]

    def children_of(self, job: Job) -> list[Job]:
        """Return the children of a run that are open now."""
        return list(self.children.get(job.id, ()))

    def pass_to_parent(self, job: Job) -> Iterable[Job]:
        """Reassign a run's open children to its parent, and return them. A run without a parent keeps its children.

        The parent's compensations must wait until these children have ended.
        """
        children = self.children.pop(job.id, {}) if job.parent else {}
        for child in children:
            child.parent = job.parent
            self.add(child)
        return children

    def lineage(self, job: Job | None) -> Iterator[Job]:
        """Yield a job and its ancestors."""
        while job is not None:
            yield job
            job = self._get(job.parent)

    def scheduled_at(self, job: Job) -> float:
        """Return the time for which a schedule started a job or its outermost ancestor, or 0 if no schedule did."""
        while not job.schedule and (parent := self._get(job.parent)):
            job = parent
        return job.not_before if job.schedule else 0.0

    def root(self, job: Job) -> str:
        """Return the id of a job's outermost ancestor, or its own."""
        while parent := self._get(job.parent):
            job = parent
        return job.parent or job.id
