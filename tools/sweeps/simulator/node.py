"""A simulated storage machine, on which one replica process after another runs."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from random import Random

from attrs import Factory, define

from dida.base.addresses import Address, StorageAddress
from dida.base.timestamps import Timestamp
from dida.base.versions import Version
from dida.storage.replication.base.entries import Entered, Entry, Promised
from dida.storage.replication.base.ticks import TickSchedule
from dida.storage.replication.replica import Replica

FIRST_PORT = 5000


@define(eq=False)
class Node:
    """A simulated storage machine: its current process, if any, its disk, and what the checks remember about it."""

    number: int
    url: str
    skew: float = 0.0
    """The offset of the node's clock from virtual time, in seconds."""
    replica: Replica | None = None
    """The running process's state machine, or None while the node is down."""
    epoch: int = 0
    """How many processes have been started here."""
    incarnation: str = ""
    ticks: TickSchedule = Factory(TickSchedule)
    timer: int = 0
    """The number of the timer for its next tick. Timers with lower numbers are cancelled."""
    paused: bool = False
    pauses: int = 0
    backlog: deque[Callable[[], None]] = Factory(deque)
    """The inputs that arrived while the process was paused."""
    floors: dict[str, Version] = Factory(dict)
    """For each key that has `max_versions` versions, the oldest of them at the last check."""
    shown: Timestamp = Factory(dict)
    """The timestamp of the updates that the node had applied at the last check."""
    promised: tuple[int, str] = (0, "")
    """The ballot that the node had promised to follow at the last check, or according to its disk when it started."""
    since: float = 0.0
    """When its process was started."""
    disk: list[Entry] = Factory(list)
    """The log entries on the node's disk, including unsynced ones."""
    write_ends: list[int] = Factory(list)
    """The length of `disk` after each write. A log segment may end only at one of these offsets."""
    forgotten: list[Entry] = Factory(list)
    """The entries that were lost with the power or with a disk."""
    slowness: float = 0.0
    """The seconds by which each of its syncs is delayed."""
    lag: float = 0.0
    """The extra delay in seconds of the node's messages to its peers, and of its replies to workers and schedulers."""
    synced: int = 0
    """The number of disk entries that are synced, and so would survive a power loss."""
    disks: int = 0
    """How many disks it has lost."""
    must: int = 0
    """The number of disk entries that must be synced before the node proceeds, even with lazy syncing."""
    sync_at: float = 0.0
    """The time at which the latest urgent sync completes. No later sync completes before it."""
    entered: dict[str, int] = Factory(dict)
    """For each view recorded on the disk, by name, the index of its entry."""
    settled: bool = False
    """True if this incarnation has been in a view that all its members had entered."""
    named: tuple[StorageAddress, ...] | None = None
    """The node's `--storage` list, or None if it lists all nodes."""
    is_diskless: bool = False
    """True if it has no disk although its cluster has disks."""

    @property
    def name(self) -> str:
        return f"s{self.number}"

    @property
    def folder(self) -> str:
        """The name of its data folder."""
        return f"d{self.number}.{self.disks}"

    @property
    def bound(self) -> tuple[int, str]:
        """The highest ballot that the node has promised to follow, according to its disk.

        The promise still holds after a restart.
        """
        promises = (entry for entry in self.disk if isinstance(entry, Promised))
        return max(((entry.number, entry.leader) for entry in promises), default=(0, ""))

    def write(self, entries: Iterable[Entry]) -> None:
        """Append entries, which are not synced yet."""
        for entry in entries:
            if isinstance(entry, Entered):
                self.entered.setdefault(entry.view.name, len(self.disk))
            self.disk.append(entry)
        self.write_ends.append(len(self.disk))

    def has_entered(self, view: str) -> bool:
        """Return True if the node's entry into the named view is synced to its disk."""
        return self.entered.get(view, self.synced) < self.synced

    def lose_power(self, rng: Random) -> None:
        """Simulate a power loss: drop a random tail of the unsynced disk entries."""
        kept = rng.randint(self.synced, len(self.disk))
        self.forgotten += self.disk[kept:]
        del self.disk[kept:]
        self.write_ends = [*(end for end in self.write_ends if end < kept), kept]
        self.synced = len(self.disk)
        self.entered = {view: before for view, before in self.entered.items() if before < self.synced}

    def lose_disk(self) -> None:
        """Put an empty disk in place of the one that was there."""
        self.forgotten += self.disk
        self.disk = []
        self.write_ends = []
        self.entered = {}
        self.synced = self.must = 0
        self.disks += 1

    def begin(self, incarnation: str) -> None:
        """Reset what the checks remember about the node, for a new incarnation."""
        self.incarnation = incarnation
        self.floors = {}
        self.shown = {}
        self.promised = (0, "")
        self.settled = False


def name_of(url: str) -> str:
    """Return the name of the node with this URL, such as `s1`."""
    return f"s{Address.parse(url).port - FIRST_PORT}"


def incarnation_name(node: Node) -> str:
    """Return a unique name for the node's current process."""
    return f"{node.number}:{node.epoch}"
