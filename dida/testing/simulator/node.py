"""A place in a simulated cluster where a replica lives, one incarnation after the other."""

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
    """One place: its process, if there is one, and what a simulation remembers of it."""

    number: int
    url: str
    skew: float = 0.0
    """What its clock showed in the beginning, in seconds."""
    replica: Replica | None = None
    """None while no process runs."""
    epoch: int = 0
    """How many processes have been started here."""
    incarnation: str = ""
    ticks: TickSchedule = Factory(TickSchedule)
    timer: int = 0
    """The number of the timer for its next tick. Timers with lower numbers are cancelled."""
    paused: bool = False
    pauses: int = 0
    backlog: deque[Callable[[], None]] = Factory(deque)
    """What came while it was paused."""
    floors: dict[str, Version] = Factory(dict)
    """Key to the oldest version of its full list, when last checked."""
    shown: Timestamp = Factory(dict)
    """The updates that it had applied then."""
    promised: tuple[int, str] = (0, "")
    """The ballot that it has promised to follow, when last checked."""
    since: float = 0.0
    """When its process was started."""
    disk: list[Entry] = Factory(list)
    """The entries that were written here, if it has a disk."""
    write_ends: list[int] = Factory(list)
    """How many entries there were after each write. A segment of the log can end only there."""
    forgotten: list[Entry] = Factory(list)
    """The entries that were lost with the power or with a disk."""
    slowness: float = 0.0
    """The seconds by which each of its syncs is delayed."""
    lag: float = 0.0
    """The seconds by which all that it sends is delayed."""
    synced: int = 0
    """How many of them would survive a loss of power."""
    disks: int = 0
    """How many disks it has lost."""
    must: int = 0
    """Up to there they are synced before anything goes on."""
    sync_at: float = 0.0
    """When the last of them is synced."""
    entered: dict[str, int] = Factory(dict)
    """The views on its disk, by name, and the number of entries before each."""
    settled: bool = False
    """True if this incarnation has been in a view that all its members had entered."""
    named: tuple[StorageAddress, ...] | None = None
    """Its `--storage` list, if that does not name all nodes."""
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
        """The highest ballot that the disk promises to follow: it binds all later lives."""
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
        """Return True if the disk has the view of that name for certain."""
        return self.entered.get(view, self.synced) < self.synced

    def lose_power(self, rng: Random) -> None:
        """Of what the disk has not synced only a part is there, or nothing."""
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
        """Begin a new incarnation, without a state."""
        self.incarnation = incarnation
        self.floors = {}
        self.shown = {}
        self.promised = (0, "")
        self.settled = False


def name_of(url: str) -> str:
    """Return the name of the node at this place."""
    return f"s{Address.parse(url).port - FIRST_PORT}"


def incarnation_name(node: Node) -> str:
    """Return the name of the node's incarnation: never the same twice."""
    return f"{node.number}:{node.epoch}"
