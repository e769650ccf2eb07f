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
    """The place of a view in the order of all views."""

    era: int
    number: int
    leader: str


NO_VIEW = Rank(0, 0, "")


class Ballot(NamedTuple):
    """One attempt to change a view. Ballots are ordered, and a node follows only the highest that it has seen."""

    number: int
    leader: str
    """The incarnation that leads it. It is empty if only the number is known."""


NO_BALLOT = Ballot(0, "")


class Member(Struct, frozen=True, omit_defaults=True):
    """A storage node in a view."""

    component: Name
    replica: Annotated[int, Meta(ge=0, le=MAX_REPLICA)]
    id: Name
    url: Name
    folder: str = ""
    """Names its data folder, which outlives the incarnation; empty if it has none."""
    lazy: bool = False
    """True if it reports what it has before that is synced, and says in heartbeats how much is."""

    @property
    def vote(self) -> str:
        """What counts where more than half must agree."""
        return self.folder or self.component


def votes_of(nodes: Iterable[Member]) -> set[str]:
    """Return what the nodes count as: their votes, and for the first view their replica numbers."""
    return {word for node in nodes for word in (node.vote, str(node.replica))}


class View(Struct, frozen=True):
    """An agreed membership. Its name distinguishes views of one number that different leaders made."""

    number: Counter
    leader: str
    members: tuple[Member, ...]
    previous: str = ""
    """Name of the view that it changes: its state goes on from there. Empty in the first one."""
    before: tuple[tuple[str, ...], ...] = ()
    """With `majority`, the votes of the members of the views before it, the newest first, back to the last one that is
    known to be complete. Before the first view they are the replica numbers of the named nodes: any incarnation of each
    counts.
    """
    found: tuple[PreparedId, ...] = ()
    """The prepared records that are committed as it begins, in their order."""
    era: Counter = 0
    """Higher than in all views before a start without all members of the last one: what is given up there stays so."""
    lineage: str = ""
    """Names the group, from its first view on; a group restored from a backup has another."""
    transactions: bool = False
    """True if it accepts `commit`: its first member then coordinates all keys."""
    servers: ServerList | None = None
    """A cluster's list of servers, once that has changed."""
    folders: tuple[tuple[int, str], ...] = ()
    """In a cluster, the number of each listed server and the folder that it last had as a member, if any."""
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
        """The order of two views that exclude each other: the lower one gives way, as of two ballots, whatever their
        sizes."""
        return Rank(self.era, self.number, self.leader)

    @property
    def ballot(self) -> Ballot:
        """The ballot that has made it."""
        return Ballot(self.number, self.leader)

    @property
    def disks(self) -> int:
        """The number of members that have a disk."""
        return sum(member.folder != "" for member in self.members)

    @property
    def tie_breakers(self) -> tuple[str, ...]:
        """The folders of the listed servers, among which a tie is broken. There are none while the list is changing."""
        if self.servers is not None and (self.servers.joining or self.servers.leaving):
            return ()
        return tuple(folder for _, folder in self.folders)

    def voters(self, complete: bool) -> tuple[Voters, ...]:
        """Return whose quorums a change of this view needs.

        They are its own voters and, until all its members are known to have entered it (`complete`), those of the views
        before.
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
        """Return the member whose data folder that is, in whichever life; None if there is none."""
        return next((m for m in self.members if m.folder == folder != ""), None)


class Counts(Struct, frozen=True, omit_defaults=True):
    """The updates that one side has, by stream. `dida.storage.replication.views.sides` compares them."""

    total: Timestamp
    """The length of each stream, including those that have ended."""
    before_heartbeats: Timestamp = {}
    """For a stream that ends with a scheduler's heartbeats, its length without them."""
    certain: Timestamp = {}
    """For a stream that ends with commits that its coordinator has not announced, its length without them."""
    last_ids: dict[str, str] = {}
    """The id of each stream's last commit that is no heartbeat. It shows whether two sides have the same one."""


class Flush(PeerMessage, frozen=True):
    usage: ClassVar[str] = "flush"
    about: ClassVar[str] = "storage nodes: stop the old view and report state"
    number: Counter
    members: tuple[Member, ...]
    leaving: tuple[Member, ...] = ()
    """Members of the old view that leave in order: they report what they have, and go."""
    promises: dict[UpdateId, Epoch] = {}
    """To a node that joins: the epochs to which runs were fenced since its snapshot."""


class Level(PeerMessage, frozen=True):
    usage: ClassVar[str] = "level"
    about: ClassVar[str] = "storage nodes: send missing updates during a view change"
    number: Counter
    ranges: tuple[Range, ...] = ()
    prepared: tuple[Prepared, ...] = ()
    """To a node that joins: what all members of the old view have prepared."""


class Install(PeerMessage, frozen=True):
    usage: ClassVar[str] = "install"
    about: ClassVar[str] = "storage nodes: enter the new view"
    installs: View
    base: Timestamp


class Promised(Struct, frozen=True):
    """Refusal during a change of the view: the highest ballot that the answering node has promised to follow."""

    promised: Counter = 0
    complete: bool = False
    """True if it knows that all members have entered the view that is being changed."""


class OtherView(Struct, frozen=True):
    """Refusal of a message of another view: the answering node's view, and the state that it began with."""

    view: View | None = None
    base: Timestamp = {}
    complete: bool = False
    """True if it knows that all members have entered that view."""
    counts: Counts | None = None
    """Under `available`, the updates that the view has, if the sender is not a member."""


class Join(PeerMessage, frozen=True):
    usage: ClassVar[str] = "join"
    about: ClassVar[str] = "storage nodes: ask to join the view"
    member: Member
    heard: tuple[Member, ...] = ()
    loaded: str = ""
    """Name of the view whose snapshot the sender has; empty if it has none."""
    giver: str = ""
    """The node that gave the snapshot."""
    copy: Counter = 0
    """Which of that node's snapshots it was."""
    told: str = ""
    """Name of the view of which it heard last: it existed, outside of that view, when the view was in force."""
    recovered: View | None = field(default=None, name="ghost")
    """The view whose state the sender has recovered from its disk, unless a snapshot has set that aside."""
    complete: bool = False
    """True if all members are known to have entered that view."""
    noted: View | None = None
    """The view that went on without it when it shut down gracefully, or while a broken link kept it out."""
    copied: str = ""
    """The view of whose state it has a copy on its disk, with which another view may have begun."""
    damaged: bool = False
    """True if it has nothing because its folder was damaged: it counts for no first view."""
    has_unloaded_state: bool = field(default=False, name="hides")
    """True if a snapshot has set aside the state of a view that its disk has."""
    unsure: tuple[str, ...] | None = None
    """The keys of updates that it may have alone; None: there are many, or it has nothing."""
    full: bool = False
    """True if its disk is full: it wants no copy of the state yet."""
    slow: float | None = None
    """The seconds that its syncs take, if it has stepped out because of them."""
    transactions: bool = False
    """True if its release supports `commit`."""
    follows_list: bool = False
    """True if it belongs to a cluster, and its release keeps the list of servers in views."""
    last_view: Rank | None = None
    """The last view that its disk has, whatever state it uses. None without a disk, or from an older release."""
    kept_running: bool = False
    """True if its process has been in a view, so that the group has not stopped as a whole."""
    sync: float = 0.0
    """The seconds that the slowest of its latest syncs has taken."""
    witnesses: tuple[str, ...] = ()
    """The incarnations that it needs as witnesses."""
    counts: Counts | None = None
    """Under `available`, the updates of the recovered state."""
    unreached: tuple[str, ...] = ()
    """The addresses that have long left its requests unanswered."""
    view_age: float | None = None
    """The seconds since it last heard of a view, if it has."""


class Heard(Struct, frozen=True):
    """Reply: storage nodes that the answering node knows of, and the view that it is in."""

    heard: tuple[Member, ...] = ()
    view: str = ""
    stalled: bool = False
    """True if too few members of that view answer for it to be changed."""
    view_age: float | None = None
    """From a node without a view, the seconds since it last heard of one, if it has."""
    era: int | None = None
    """The era of that view. An older release does not report it."""


class Load(PeerMessage, frozen=True):
    usage: ClassVar[str] = "load"
    about: ClassVar[str] = "storage nodes: send part of a snapshot"
    copy: Counter
    part: Counter
    last: bool
    state: dict[str, Any]
    last_view: Rank | None = None
    """What the receiver has reported as its last view."""
    for_witness: bool = False
    unrelated: bool = False
    """True if the giver's view may know nothing of the commits that were open in the receiver's recovered view."""


class Stop(PeerMessage, frozen=True):
    usage: ClassVar[str] = "stop"
    about: ClassVar[str] = "storage nodes: announce a graceful shutdown"
    have: Timestamp = {}
