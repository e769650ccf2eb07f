"""What all parts of the scheduler share, and what its driver keeps up to date."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence, Sized
from typing import Protocol

from attrs import Factory, define

from dida.base.addresses import NodeAddress, StorageAddress
from dida.protocols.wire.records import Assignment
from dida.scheduler.core.tasks import Tasks
from dida.scheduler.runs.activity import Activity
from dida.scheduler.runs.catalog import Places
from dida.scheduler.runs.runs import Runs


class WorkerDirectory(Sized, Protocol):
    """The known workers."""

    @property
    def reachable(self) -> Places:
        """Those that may get steps."""

    @property
    def there(self) -> Collection[str]:
        """Those that reply, leaving ones included."""

    @property
    def silent(self) -> Collection[str]:
        """Those that are connected and do not reply."""

    @property
    def lost_at(self) -> Mapping[str, float]:
        """When each was last lost."""

    @property
    def all_reported(self) -> bool:
        """True once all have reported the runs of earlier schedulers, or had the time to."""

    @property
    def ready(self) -> bool:
        """True once every declared one was reached, or had the time to come."""

    def has(self, step: Assignment) -> bool:
        """Return True if the step's worker is known at the step's address."""


class StorageDirectory(Protocol):
    """The known storage nodes: see `dida.client.storage.replicas`."""

    @property
    def living(self) -> Sequence[StorageAddress]: ...
    @property
    def groups(self) -> Sized: ...
    @property
    def knows_groups(self) -> bool: ...
    @property
    def number(self) -> int: ...
    @property
    def unknown(self) -> bool: ...


@define
class FixedStorage:
    """A storage directory that never changes."""

    living: Sequence[StorageAddress] = ()
    groups: Sized = (0,)
    number: int = 0
    unknown: bool = False
    knows_groups: bool = True


@define(eq=False)
class Context:
    """`now` is a steady clock and `wall` the time of day, in seconds. `new_id` never returns the same text twice."""

    me: NodeAddress
    runs: Runs
    workers: WorkerDirectory
    storage: StorageDirectory
    tasks: Tasks
    now: Callable[[], float]
    wall: Callable[[], float]
    new_id: Callable[[], str]
    activity: Activity = Factory(lambda self: Activity(self.now()), takes_self=True)
    url: str = Factory(lambda self: str(self.me.address), takes_self=True)

    def threads(self, label: str = "") -> int:
        """Return the threads of the reachable workers that have a label, or of all."""
        return self.runs.catalog.count_threads(label, self.workers.reachable)

    def processes(self, label: str = "") -> int:
        """Return the number of processes in the pools of the same workers."""
        return self.runs.catalog.count_processes(label, self.workers.reachable)
