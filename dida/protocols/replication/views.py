"""Views: how storage nodes agree on who the members are.

s3 has failed, and s1 leads a change of view 1 under ballot 2. `flush` stops the old view, and each survivor reports
what it has logged and prepared. Then `install` begins the new view from one agreed state:

    s1 -> s2  flush {"number":2,"members":[{"component":"1:a","replica":1,"id":"s1","url":"localhost:5001"},
              {"component":"2:b","replica":2,"id":"s2","url":"localhost:5002"}],"view":"1@1:a","sender":"1:a"}
    s2 -> s1  ok {"have":{"1:a":1},"component":"2:b","prepared":[["3:c",4,1]],"transactions":true}
    s1 -> s2  install {"installs":{"number":2,"leader":"1:a","members":[
              {"component":"1:a","replica":1,"id":"s1","url":"localhost:5001"},
              {"component":"2:b","replica":2,"id":"s2","url":"localhost:5002"}],"previous":"1@1:a","before":[],
              "found":[["3:c",4,1]],"era":0,"lineage":"1:a","transactions":false,"servers":null,"folders":[],
              "tie_breakers_before":[]},"base":{"1:a":1,"3:c!":1},"view":"1@1:a","sender":"1:a"}
    s2 -> s1  ok

s3 died between the phases of its transaction 4. All survivors had prepared that record, so s3 may have told its client
that it is committed. The view therefore lists it as `found`, and commits it. Had s2 lacked an update that s1 has, a
`level` between the two steps would have brought it. A node without a view sends `join`, and gets a snapshot by `load`.

`dida.storage.replication.views` has the rules.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import zip_longest
from typing import Annotated, Any, ClassVar, NamedTuple

from msgspec import Meta, Struct, field

from dida.base.versions import MAX_REPLICA
from dida.protocols.replication.peers import PeerMessage
from dida.protocols.replication.quorums import Voters
from dida.protocols.replication.records import Prepared, PreparedId, Range
from dida.protocols.wire.messages import Counter, Epoch, Name, Timestamp, UpdateId
from dida.protocols.wire.servers import ServerList


class Rank(NamedTuple):
    """The sort key by which views are ordered."""

    era: int
    number: int
    leader: str


NO_VIEW = Rank(0, 0, "")


class Ballot(NamedTuple):
    """One attempt to change a view. Ballots are ordered, and a node follows only the highest that it has seen."""

    number: int
    leader: str
    """The incarnation of the node that leads the attempt, or empty if only the number is known."""


NO_BALLOT = Ballot(0, "")


class Member(Struct, frozen=True, omit_defaults=True):
    """A storage node in a view."""

    component: Name
    replica: Annotated[int, Meta(ge=0, le=MAX_REPLICA)]
    id: Name
    url: Name
    folder: str = ""
    """The id of the node's data folder, which stays the same across restarts. Empty if it has none."""
    lazy: bool = False
    """True if the node acknowledges updates before they are synced to disk. Its heartbeats say how many are synced."""

    @property
    def vote(self) -> str:
        """The id under which the node counts towards a majority: that of its data folder, or else its incarnation."""
        return self.folder or self.component


def votes_of(nodes: Iterable[Member]) -> set[str]:
    """Return all ids under which the nodes can vote: each one's `vote`, and its replica number for the first view."""
    return {word for node in nodes for word in (node.vote, str(node.replica))}


class View(Struct, frozen=True):
    """An agreed list of members. Its `name` includes its leader, since two leaders may make views of one number."""

    number: Counter
    leader: str
    members: tuple[Member, ...]
    previous: str = ""
    """The name of the preceding view, whose state this one continues. Empty for the first view."""
    before: tuple[tuple[str, ...], ...] = ()
    """The voters of each earlier view, with `majority` membership, newest first.

    It goes back to the last view that all its members are known to have entered. The voters before the first view are
    the replica numbers of the configured nodes, so any incarnation of each counts.
    """
    found: tuple[PreparedId, ...] = ()
    """The prepared records that are committed when the view begins, in commit order."""
    era: Counter = 0
    """A counter that outranks `number` when views are compared, so that state which was given up cannot come back.

    It is raised when a group starts without all members of its last view, or when a view of a higher rank must give
    way, as after a partition.
    """
    lineage: str = ""
    """The name of the group, which stays the same from its first view on. A restore from a backup starts a new one."""
    transactions: bool = False
    """True if the view accepts the `commit` verb. Its first member then coordinates the transactions on all keys."""
    servers: ServerList | None = None
    """The cluster's list of servers, or None if that has never changed."""
    folders: tuple[tuple[int, str], ...] = ()
    """In a cluster, each listed server's number, with the id of the data folder that it last had as a member, if
    any."""
    tie_breakers_before: tuple[tuple[str, ...], ...] = ()
    """The `tie_breakers` of each view in `before`."""

    @property
    def leaver(self) -> Member | None:
        """The member whose server is being removed. It has no vote in this view."""
        if self.servers is None or not self.servers.leaving:
            return None
        number = self.servers.number_of(self.servers.leaving)
        return next((m for m in self.members if m.replica == number), None)

    @property
    def name(self) -> str:
        return f"{self.number}@{self.leader}"

    @property
    def rank(self) -> Rank:
        """The key that orders two conflicting views. The lower one gives way, even if it has more members."""
        return Rank(self.era, self.number, self.leader)

    @property
    def ballot(self) -> Ballot:
        """The ballot (the attempt to change the view) that created this view."""
        return Ballot(self.number, self.leader)

    @property
    def disks(self) -> int:
        """The number of members that have a disk."""
        return sum(member.folder != "" for member in self.members)

    @property
    def tie_breakers(self) -> tuple[str, ...]:
        """The folder ids of the cluster's servers, whose majority breaks a tied vote. Empty while their list is
        changing."""
        if self.servers is not None and (self.servers.joining or self.servers.leaving):
            return ()
        return tuple(folder for _, folder in self.folders)

    def voters(self, complete: bool) -> tuple[Voters, ...]:
        """Return the sets of voters from each of which a change of this view needs a quorum.

        They are its own voters and, until all its members are known to have entered it (`complete`), those of the views
        before it.
        """
        leaver = self.leaver
        own = Voters(tuple(m.vote for m in self.members if m is not leaver), self.tie_breakers)
        if complete:
            return (own,)
        earlier = (Voters(*each) for each in zip_longest(self.before, self.tie_breakers_before, fillvalue=()))
        return (own, *(each for each in earlier if each != own))

    def member(self, incarnation: str) -> Member | None:
        return next((m for m in self.members if m.component == incarnation), None)

    def life_of(self, folder: str) -> Member | None:
        """Return the member that has that data folder, whatever its incarnation, or None."""
        return next((m for m in self.members if m.folder == folder != ""), None)


class Counts(Struct, frozen=True, omit_defaults=True):
    """How many updates one side of a network partition has in each stream.

    `dida.storage.replication.views.sides` compares them to decide which side keeps its state.
    """

    total: Timestamp
    """The number of updates in each stream, including the streams that have ended."""
    before_heartbeats: Timestamp = {}
    """For a stream that ends with a scheduler's heartbeats, its length without them."""
    certain: Timestamp = {}
    """For a stream that ends with commits that its coordinator has not announced, its length without them."""
    last_ids: dict[str, str] = {}
    """The id of each stream's last commit other than a heartbeat, to check whether both sides have the same one."""


class Flush(PeerMessage, frozen=True):
    usage: ClassVar[str] = "flush"
    about: ClassVar[str] = "storage nodes: stop the old view and report state"
    number: Counter
    members: tuple[Member, ...]
    leaving: tuple[Member, ...] = ()
    """The members of the old view that are leaving gracefully. They still report their state."""
    promises: dict[UpdateId, Epoch] = {}
    """The epoch of each run that was fenced since the receiver's snapshot, if the receiver is joining."""


class Level(PeerMessage, frozen=True):
    usage: ClassVar[str] = "level"
    about: ClassVar[str] = "storage nodes: send missing updates during a view change"
    number: Counter
    ranges: tuple[Range, ...] = ()
    prepared: tuple[Prepared, ...] = ()
    """The records that all members of the old view have prepared, if the receiver is joining."""


class Install(PeerMessage, frozen=True):
    usage: ClassVar[str] = "install"
    about: ClassVar[str] = "storage nodes: enter the new view"
    installs: View
    base: Timestamp


class Promised(Struct, frozen=True):
    """The details of a refusal during a view change: the highest ballot that the replier has promised to follow."""

    promised: Counter = 0
    complete: bool = False
    """True if the replying node knows that all members have entered the view that is being changed."""


class OtherView(Struct, frozen=True):
    """The details of an `other-view` error: the replying node's view, and the state with which that view began."""

    view: View | None = None
    base: Timestamp = {}
    complete: bool = False
    """True if the replying node knows that all members have entered its view."""
    counts: Counts | None = None
    """How many updates the replier's view has. It is sent only to a non-member, with `available` membership."""


class Join(PeerMessage, frozen=True):
    usage: ClassVar[str] = "join"
    about: ClassVar[str] = "storage nodes: ask to join the view"
    member: Member
    heard: tuple[Member, ...] = ()
    loaded: str = ""
    """Name of the view whose snapshot the sender has; empty if it has none."""
    giver: str = ""
    """The node from which the sender has received its snapshot."""
    copy: Counter = 0
    """The number of the sender's snapshot among those that `giver` has made."""
    told: str = ""
    """The name of the last view that the sender has heard of.

    It proves that the sender was alive, outside that view, while the view was in force.
    """
    recovered: View | None = field(default=None, name="ghost")
    """The view whose state the sender has recovered from its disk, unless a snapshot has superseded that state."""
    complete: bool = False
    """True if all members are known to have entered the `recovered` view."""
    noted: View | None = None
    """The view that continued without the sender when it shut down gracefully, or while a broken link kept it out."""
    copied: str = ""
    """The name of the view whose snapshot the sender has on its disk. A later view may have begun from that state."""
    damaged: bool = False
    """True if the sender has no state because its data folder was damaged. It then cannot vote for a first view."""
    has_unloaded_state: bool = field(default=False, name="hides")
    """True if the sender's disk has the state of a view, which a snapshot has superseded."""
    unsure: tuple[str, ...] | None = None
    """The keys with updates that perhaps only the sender has. None if there are too many, or it has no state."""
    full: bool = False
    """True if the sender's disk is full, so that it wants no snapshot yet."""
    slow: float | None = None
    """The duration of the sender's disk syncs in seconds, if it has left the view because they are slow."""
    transactions: bool = False
    """True if the sender's release supports the `commit` verb."""
    follows_list: bool = False
    """True if the sender belongs to a cluster, and its release records the list of servers in views."""
    last_view: Rank | None = None
    """The last view on the sender's disk, even if it uses another state. None without a disk, or from an older
    release."""
    kept_running: bool = False
    """True if the sender's current process has been in a view, which shows that the group has not stopped as a
    whole."""
    sync: float = 0.0
    """The duration of the sender's slowest recent disk sync, in seconds."""
    witnesses: tuple[str, ...] = ()
    """The incarnations of the nodes that the sender needs as witnesses, which are non-members that break a tied
    vote."""
    counts: Counts | None = None
    """How many updates the sender's recovered state has, with `available` membership."""
    unreached: tuple[str, ...] = ()
    """The addresses that have not answered the sender's requests for a long time."""
    view_age: float | None = None
    """The seconds since the sender last heard of a view, or None if it never has."""


class Heard(Struct, frozen=True):
    """A reply that lists the storage nodes that the replying node knows of, and names its view."""

    heard: tuple[Member, ...] = ()
    view: str = ""
    stalled: bool = False
    """True if the replier's view cannot be changed, because too few of its members answer."""
    view_age: float | None = None
    """The seconds since the replying node last heard of a view, if it is in none but has heard of one."""
    era: int | None = None
    """The `View.era` of the replying node's view. An older release does not report it."""


class Load(PeerMessage, frozen=True):
    usage: ClassVar[str] = "load"
    about: ClassVar[str] = "storage nodes: send part of a snapshot"
    copy: Counter
    part: Counter
    last: bool
    state: dict[str, Any]
    last_view: Rank | None = None
    """The rank that the receiver has reported for the last view on its disk (`Join.last_view`)."""
    for_witness: bool = False
    unrelated: bool = False
    """True if the sender's view may know nothing of the commits that were undecided in the receiver's recovered
    view."""


class Stop(PeerMessage, frozen=True):
    usage: ClassVar[str] = "stop"
    about: ClassVar[str] = "storage nodes: announce a graceful shutdown"
    have: Timestamp = {}
