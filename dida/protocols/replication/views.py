"""Views: how storage nodes agree on who the members are.

s3 has failed, and s1 leads a change of view 1 under ballot 2. `flush` stops the old view, and each survivor reports
what it has logged and prepared. Then `install` begins the new view from one agreed state:

    s1 -> s2  flush {"number":2,"members":[{"component":"1:a","replica":1,"id":"s1","url":"localhost:5001"},
              {"component":"2:b","replica":2,"id":"s2","url":"localhost:5002"}],"view":"1@1:a","sender":"1:a"}
    s2 -> s1  ok {"have":{"1:a":1},"component":"2:b","prepared":[["3:c",4,1]]}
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

    incarnation: Name = field(name="component")
    replica: Annotated[int, Meta(ge=0, le=MAX_REPLICA)]
    id: Name
    url: Name
    folder: str = ""
    """The id of the node's data folder, which stays the same across restarts. Empty if it has none."""
    lazy: bool = False
    """True if the node acknowledges updates before they are synced to disk. Its heartbeats say how many are synced."""

    @property
    def vote(self) -> str:
        """The id under which the node votes on view changes.

        This is the id of its data folder. A node without a folder uses the id of its current incarnation.
        """
        return self.folder or self.incarnation


def votes_of(nodes: Iterable[Member]) -> set[str]:
    """Return all ids under which the given nodes can vote.

    Each node has two: its `vote`, and its replica number. The replica number is used in the vote on the first view.
    """
    return {word for node in nodes for word in (node.vote, str(node.replica))}


class View(Struct, frozen=True):
    """An agreed list of the storage nodes that are members of a group.

    Two leaders may create views with the same number, so a view's `name` also includes its leader.
    """

    number: Counter
    leader: str
    members: tuple[Member, ...]
    previous: str = ""
    """The name of the preceding view, whose state this one continues. Empty for the first view.

    It is `?` in the description of a view that a node has only heard of (`dida.storage.replication.views.exclusion`).
    """
    before: tuple[tuple[str, ...], ...] = ()
    """The voter ids of each recent earlier view, newest first. Only `majority` membership uses them.

    The list goes back to the last view that all its members are known to have entered. Before the first view, the
    voters are the replica numbers of the configured nodes. So any incarnation of those nodes counts.
    """
    found: tuple[PreparedId, ...] = ()
    """The prepared records that are committed when the view begins, in commit order."""
    era: Counter = 0
    """A counter that takes precedence over `number` when views are compared.

    Raising it prevents discarded state from coming back. With `available` membership, it is raised when a group starts
    without all members of its last view. It is also raised when this view must win against a higher-ranked one, as
    after a partition.
    """
    lineage: str = ""
    """The name of the group, which stays the same from its first view on. A restore from a backup starts a new one."""
    transactions: bool = False
    """True if the group has enabled the `commit` verb. The first member then coordinates the transactions on all keys.

    The first `commit` request enables it by a view change, if all members support it.
    """
    servers: ServerList | None = None
    """The cluster's list of servers, or None if that has never changed."""
    folders: tuple[tuple[int, str], ...] = ()
    """A pair (server number, data folder id) for each server of the cluster. Empty outside a cluster.

    The folder is the last one that the server's storage node had as a member. Its id is empty if none is known. A view
    that follows no other may have no pairs yet.
    """
    tie_breakers_before: tuple[tuple[str, ...], ...] = ()
    """For each earlier view in `before`, the ids of the servers that break a tied vote (`tie_breakers`)."""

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
        """The key that orders two conflicting views. The lower one normally gives way, even if it has more members.

        With `available` membership, the lower side may instead keep its updates and move to a higher `era`.
        """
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
        """The data folder ids of the cluster's servers. A majority of these servers breaks a tied vote.

        The result is empty while a server is being added or removed.
        """
        if self.servers is not None and (self.servers.joining or self.servers.leaving):
            return ()
        return tuple(folder for _, folder in self.folders)

    def voters(self, complete: bool) -> tuple[Voters, ...]:
        """Return the groups of voters that must each agree, by a quorum, to a change of this view.

        The first group is this view's own voters. The voters of the earlier views follow, unless `complete` is true.
        `complete` means that all members are known to have entered this view.
        """
        leaver = self.leaver
        own = Voters(tuple(m.vote for m in self.members if m is not leaver), self.tie_breakers)
        if complete:
            return (own,)
        earlier = (Voters(*each) for each in zip_longest(self.before, self.tie_breakers_before, fillvalue=()))
        return (own, *(each for each in earlier if each != own))

    def member(self, incarnation: str) -> Member | None:
        return next((m for m in self.members if m.incarnation == incarnation), None)

    def life_of(self, folder: str) -> Member | None:
        """Return the member that uses the data folder with the id `folder`, or None."""
        return next((m for m in self.members if m.folder == folder != ""), None)


class Counts(Struct, frozen=True, omit_defaults=True):
    """The numbers of updates that one side of a network partition has, by stream.

    A *stream* is the sequence of the writes, or of the commits, that come from one node.
    `dida.storage.replication.views.sides` compares the counts to decide which side keeps its state.
    """

    total: Timestamp
    """The number of updates in each stream, including the most recent streams that have ended."""
    before_heartbeats: Timestamp = {}
    """The length of each stream, not counting the scheduler heartbeats at its end.

    Only the streams that end with such heartbeats are listed.
    """
    certain: Timestamp = {}
    """The length of each stream, not counting the doubtful commits at its end.

    A commit is doubtful if it is only prepared, or if a view change decided it without its coordinator. Only the
    streams that end with such commits are listed.
    """
    last_ids: dict[str, str] = {}
    """The id of the last commit in each stream, ignoring scheduler heartbeats.

    The ids show whether both sides have the same last commit.
    """


class Flush(PeerMessage, frozen=True):
    usage: ClassVar[str] = "flush"
    about: ClassVar[str] = "storage nodes: stop the old view and report state"
    number: Counter
    members: tuple[Member, ...]
    leaving: tuple[Member, ...] = ()
    """The nodes outside the new view that must still answer.

    They include the old view's members that are still running, but leave because of a shutdown, a full disk or the
    like. They also include the receiver itself, if it may have formed a view without the sender.
    """
    promises: dict[UpdateId, Epoch] = {}
    """For a joining receiver: the runs that were fenced after its snapshot was made, each with its new epoch.

    The receiver must reject updates from the lower epochs (older executions) of these runs.
    """


class Level(PeerMessage, frozen=True):
    usage: ClassVar[str] = "level"
    about: ClassVar[str] = "storage nodes: send missing updates during a view change"
    number: Counter
    ranges: tuple[Range, ...] = ()
    prepared: tuple[Prepared, ...] = ()
    """Prepared records that the new view will commit, and that the receiver lacks, usually because it is joining.

    If there are many, they are spread over several messages.
    """


class Install(PeerMessage, frozen=True):
    usage: ClassVar[str] = "install"
    about: ClassVar[str] = "storage nodes: enter the new view"
    installs: View
    base: Timestamp


class Promised(Struct, frozen=True):
    """The details of a `changing` error, with which a node refuses a request during a view change.

    `promised` is the highest ballot number that the node knows. It is 0 unless the request came with an outdated or
    unexpected ballot.
    """

    promised: Counter = 0
    complete: bool = False
    """True if the replying node knows that all members have entered its view. Sent only with `majority` membership."""


class OtherView(Struct, frozen=True):
    """The details of an `other-view` error: the replying node's view, and the state with which that view began."""

    view: View | None = None
    base: Timestamp = {}
    complete: bool = False
    """True if the replying node knows that all members have entered its view. Sent only with `majority` membership."""
    counts: Counts | None = None
    """The numbers of updates that the replying node's view has.

    They are sent only to a node outside that view, and only if the `membership` setting is `available`.
    """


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
    """The serial number of the snapshot that the sender has received. The node `giver` numbers its own snapshots."""
    told: str = ""
    """The name of the last view that the sender has heard of.

    Knowing this name proves that the sender was alive, but no member, while that view was current.
    """
    recovered: View | None = field(default=None, name="ghost")
    """The view whose state the sender has recovered from its disk, or has kept when it left that view.

    It is None if the sender has since replaced that state with a snapshot from another node.
    """
    complete: bool = False
    """True if all members are known to have entered the `recovered` view."""
    noted: View | None = None
    """The view in which the other members continued after the sender had left.

    The sender records it when it shuts down gracefully, or when a broken network link keeps it out.
    """
    copied: str = ""
    """The name of the view from which an unused snapshot on the sender's disk was taken, or empty.

    A later view may have started from the state in that snapshot. A snapshot that is in use is named by `loaded`
    instead.
    """
    damaged: bool = False
    """True if the sender has no state because its data folder was damaged. It then cannot vote for a first view."""
    has_unloaded_state: bool = field(default=False, name="hides")
    """True if the sender has recovered or kept a view's state, but uses a snapshot from another node instead."""
    unsure: tuple[str, ...] | None = None
    """The keys for which the sender may have updates that no other node has.

    It is None if there are too many such keys, or if `recovered` is None.
    """
    full: bool = False
    """True if the sender's disk is full, so that it wants no snapshot yet."""
    slow: float | None = None
    """The duration of the sender's disk syncs in seconds, if it considers them too slow for a member.
    Otherwise None.
    """
    last_view: Rank | None = None
    """The rank of the view whose state the sender has recovered from its disk, or has kept when it left that view.

    It is reported even if the sender now uses a snapshot instead. It is `NO_VIEW` if the disk has no view. It is None
    if the sender has neither a disk nor a kept state.
    """
    kept_running: bool = False
    """True if the sender has been in a view since its process started, and kept its state when it left that view.

    This shows that the storage nodes did not all stop together.
    """
    sync: float = 0.0
    """The duration of the sender's slowest recent disk sync, in seconds."""
    witnesses: tuple[str, ...] = ()
    """The nodes outside the view whose votes the sender needs to break a tie.

    Each node is given by the id of its current incarnation.
    """
    counts: Counts | None = None
    """The numbers of updates in the sender's state of the `recovered` view.

    They are sent only if there is such a view, and the `membership` setting is `available`.
    """
    unreached: tuple[str, ...] = ()
    """The addresses that have not answered the sender's requests for a long time."""
    view_age: float | None = None
    """The approximate seconds since the sender last had a sign of a running view, or None if it has had none."""


class Heard(Struct, frozen=True):
    """A list of storage nodes, mainly sent as the reply to `join`.

    A node in a view names that view and lists its members. A node in no view lists the nodes that have asked it to
    join.
    """

    heard: tuple[Member, ...] = ()
    view: str = ""
    stalled: bool = False
    """True if the replier's view cannot be changed, because too few of its members answer."""
    view_age: float | None = None
    """The approximate seconds since the replying node last had a sign of a running view.

    It is None if that node is in a view, or has had no such sign.
    """
    era: int | None = None
    """The `View.era` of the view named in `view`. It is None if no view is named."""


class Load(PeerMessage, frozen=True):
    usage: ClassVar[str] = "load"
    about: ClassVar[str] = "storage nodes: send part of a snapshot"
    copy: Counter
    part: Counter
    last: bool
    state: dict[str, Any]
    last_view: Rank | None = None
    """The rank that the receiver has reported for its last view (`Join.last_view`)."""
    for_witness: bool = False
    unrelated: bool = False
    """True if the sender's view is unrelated to the receiver's recovered view (`Join.recovered`).

    The snapshot may then lack commits that were still undecided in the recovered view.
    """


class Stop(PeerMessage, frozen=True):
    usage: ClassVar[str] = "stop"
    about: ClassVar[str] = "storage nodes: announce a graceful shutdown"
    have: Timestamp = {}
