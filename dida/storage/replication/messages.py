"""What storage nodes of one group say to each other: gossip, two-phase commit, pings, view changes.

Each carries the cluster's name, the sender's incarnation (on the wire: its component) and its view;
`dida.storage.replication.replica` refuses messages of another view. `dida.storage.replication.streams` explains
incarnations and streams. The module is a little long because it is one list.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import zip_longest
from typing import Annotated, Any, ClassVar

from msgspec import Meta, Struct, field

from dida.base.permissions import Permission
from dida.base.versions import MAX_REPLICA, Version
from dida.protocols.wire.messages import FIRST, Concern, Counter, Epoch, Journal, Name, Request, Timestamp, UpdateId
from dida.protocols.wire.servers import ServerList
from dida.storage.replication.keys import HEARTBEAT_ROWS, LEDGER
from dida.storage.replication.quorums import Voters

Found = tuple[str, int, int]
"""The name of a prepared record: home, transaction, round."""
Rank = tuple[int, int, str]
"""The place of a view in the order of views: era, number, leader."""
NO_VIEW: Rank = (0, 0, "")


class Transaction(Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    """The checks and writes of a `commit` request, by stored key. It has at least one key."""

    checks: dict[str, Version | None]
    writes: dict[str, str | None]
    earlier: dict[str, list[str | None]] = {}
    """Values that a key has on its way to the one in `writes`. Each becomes a version."""

    @property
    def keys(self) -> tuple[str, ...]:
        return tuple({**self.checks, **self.writes})

    @property
    def first_key(self) -> str:
        return next(iter(self.checks or self.writes))

    @property
    def ledger(self) -> bool:
        return self.first_key.startswith(LEDGER)

    @property
    def user_keys(self) -> list[str]:
        """The users' keys in a commit of the ledger."""
        return [key for key in self.keys if not key.startswith(LEDGER)] if self.ledger else []


class Row(Struct, frozen=True, array_like=True, gc=False):
    """One key of a multi-key record. A key that gets several versions has a row for each, oldest first."""

    key: str
    number: Counter
    """Of its new version; 0 if the key is only checked."""
    value: str | None
    base: tuple[int, int] | None
    """Number and replica of the key's newest version before the commit."""
    reported: bool
    """True if the reply names the key."""

    def is_outdated_by(self, version: Version) -> bool:
        return self.base is None or Version(*self.base) < version


class Record(Struct, frozen=True, array_like=True, gc=False):
    """One update in the log: the `seq`-th of its stream, depending on what `prev` covers."""

    stream: str
    seq: Counter
    prev: dict[str, Counter]
    key: str
    number: Annotated[int, Meta(ge=0)]
    replica: int
    value: str | None
    """None: a tombstone, the record is deleted."""
    id: str | None = None
    lowest: Counter = 0
    journal: Journal | None = None
    rows: tuple[Row, ...] = ()
    """All keys of a `commit`. Then `key` is the first of them, and `number` is 0: releases that would ignore the rows
    reject that number."""

    @property
    def keys(self) -> Sequence[str]:
        """The keys that it writes or checks."""
        return list({row.key: None for row in self.rows}) if self.rows else (self.key,)

    @property
    def writes(self) -> Sequence[Row | Record]:
        """Its new versions, each with `key`, `number` and `value`."""
        if self.rows:
            return [row for row in self.rows if row.number]
        return () if self.note else (self,)

    def is_same(self, other: Record) -> bool:
        """Return True if both are one update, whether or not they have their place in the stream yet."""
        return self.id == other.id and self.number == other.number and self.stream == other.stream

    @property
    def note(self) -> bool:
        """True if the record changes nothing: it carries a part of a run's journal."""
        return self.journal is not None and self.journal.verb == "n"

    @property
    def is_heartbeat(self) -> bool:
        """True for a commit in which a scheduler only shows that it leads."""
        return HEARTBEAT_ROWS.issuperset(self.keys)

    @property
    def epoch(self) -> Epoch:
        """The execution that an update of a run belongs to."""
        return self.journal.epoch if self.journal is not None else FIRST

    @property
    def version(self) -> Version:
        return Version(self.number, self.replica)

    @property
    def ts(self) -> dict[str, int]:
        """`prev` with the stream's own entry set to `seq`."""
        return {**self.prev, self.stream: self.seq}


class Range(Struct, frozen=True, array_like=True):
    """A gapless run of records of one stream: `base + 1` and on."""

    stream: str
    base: Counter
    records: tuple[Record, ...]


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
    found: tuple[Found, ...] = ()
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
        return (self.era, self.number, self.leader)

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
    """The updates that one side has, by stream. `dida.storage.replication.sides` compares them."""

    total: Timestamp
    """The length of each stream, including those that have ended."""
    before_heartbeats: Timestamp = {}
    """For a stream that ends with a scheduler's heartbeats, its length without them."""
    certain: Timestamp = {}
    """For a stream that ends with commits that its coordinator has not announced, its length without them."""
    last_ids: dict[str, str] = {}
    """The id of each stream's last commit that is no heartbeat. It shows whether two sides have the same one."""


def votes_of(nodes: Iterable[Member]) -> set[str]:
    """Return what the nodes count as: their votes, and for the first view their replica numbers."""
    return {word for node in nodes for word in (node.vote, str(node.replica))}


PROTOCOL = 4
"""What storage nodes say to each other: nodes of this number and of the one before it work together."""


class Peer(Request, frozen=True):
    usage: ClassVar[str] = "peer URL WORD"
    about: ClassVar[str] = "storage nodes: introduce the node at URL, which vouches for WORD; {protocol}"
    of_connection: ClassVar[bool] = True
    url: Name
    word: Name
    protocol: Counter = 1
    permission: ClassVar[Permission] = Permission.NODE


class Vouch(Request, frozen=True):
    usage: ClassVar[str] = "vouch WORD"
    about: ClassVar[str] = "storage nodes: verify an introduction"
    word: Name
    permission: ClassVar[Permission] = Permission.NODE


class Wanted(Struct, frozen=True, array_like=True):
    """A key that a transaction wants to lock; `id` is that of its update, if it comes without a record.

    With a record, which has no place in its stream yet, the member is asked to prepare it: unless it knows a version of
    the key that is newer than `base`.
    """

    txn: Counter
    key: str
    round: Counter = 1
    id: UpdateId | None = None
    epoch: Epoch = FIRST
    base: Version | None = None
    """None if the record is the key's first version."""
    record: Record | None = None
    more: tuple[str, ...] = ()
    """Without a record: the other keys to lock."""

    @property
    def keys(self) -> Sequence[str]:
        return self.record.keys if self.record is not None else (self.key, *self.more)

    @property
    def update_id(self) -> str | None:
        return self.record.id if self.record is not None else self.id

    @property
    def update_epoch(self) -> Epoch:
        return self.record.epoch if self.record is not None else self.epoch


class Prepared(Struct, frozen=True, array_like=True):
    """A record that a member has prepared, invisible and in no stream: all it lacks is its place."""

    home: str
    txn: Counter
    round: Counter
    record: Record
    base: Version | None = None
    """The version of the key that it replaces: a newer one that is logged ends it."""

    @property
    def name(self) -> Found:
        return (self.home, self.txn, self.round)


class Ended(Struct, frozen=True, array_like=True):
    """A transaction that has ended without an update."""

    txn: Counter
    key: str
    id: UpdateId | None = None
    answer: tuple[str, ...] | None = None
    """The words of the `no` that the client receives, without a long value, which all members hold. None if nothing was
    decided."""
    after: Timestamp = {}
    """The state to which the `no` belongs."""


class PeerMessage(Request, frozen=True, kw_only=True):
    """A message from one storage node to another."""

    permission: ClassVar[Permission] = Permission.NODE
    of_connection: ClassVar[bool] = True
    cluster: str = ""
    view: str = ""
    """Name of the sender's view; empty when it has none."""
    sender: Name
    lineage: str = ""
    """That of the sender's view."""
    disks: bool = False
    """True if a member of that view has a disk."""

    @property
    def soon(self) -> bool:
        """True if somebody waits for the reply."""
        return True


class Gossip(PeerMessage, frozen=True):
    usage: ClassVar[str] = "gossip"
    about: ClassVar[str] = "storage nodes: replicate updates"
    ranges: tuple[Range, ...] = ()
    have: Timestamp = {}
    hurry: bool = False
    """True if a client waits until the receiver has them."""

    @property
    def soon(self) -> bool:
        return self.hurry


class Fetch(PeerMessage, frozen=True):
    usage: ClassVar[str] = "fetch"
    about: ClassVar[str] = "storage nodes: request missing updates"
    have: Timestamp = {}


class Prepare(PeerMessage, frozen=True):
    usage: ClassVar[str] = "prepare"
    about: ClassVar[str] = "storage nodes: announce commits, lock keys and prepare records"
    base: Counter = 0
    """The sender's commits after this one are `commits`."""
    commits: tuple[Counter, ...] = ()
    """Transactions whose records are committed as prepared, in the order of the stream."""
    keys: tuple[Wanted, ...] = ()
    ranges: tuple[Range, ...] = ()
    """What the records depend on, and the receiver may lack."""
    have: Timestamp = {}
    oldest: Counter = 0
    """The sender's transactions with lower numbers have ended."""

    @property
    def soon(self) -> bool:
        return self.keys != ()


class Release(PeerMessage, frozen=True):
    usage: ClassVar[str] = "release"
    about: ClassVar[str] = "storage nodes: unlock without committing"
    keys: tuple[Ended, ...]

    @property
    def soon(self) -> bool:
        return False


class Forward(PeerMessage, frozen=True):
    usage: ClassVar[str] = "forward"
    about: ClassVar[str] = "storage nodes: a client's request, for the key's home"
    verb: str
    key: str
    value: str | None = ""
    old: str = ""
    version: Version | None = None
    id: UpdateId | None = None
    lowest: Counter = 0
    retry: bool = False
    concern: Concern = 1
    after: Timestamp = {}
    journal: Journal | None = None
    transaction: Transaction | None = None


class FenceRun(PeerMessage, frozen=True):
    usage: ClassVar[str] = "fencing"
    about: ClassVar[str] = "storage nodes: reject a run's lower epochs"
    run: UpdateId
    epoch: Epoch


class Heartbeat(PeerMessage, frozen=True):
    usage: ClassVar[str] = "heartbeat"
    about: ClassVar[str] = "storage nodes: check liveness and replication progress"
    have: Timestamp = {}
    all: bool = False
    """True if `have` is what every member has, at least, not what the sender has."""
    oldest: Counter = 0
    """The sender's transactions with lower numbers have ended."""
    at: float = 0.0
    """The sender's clock when it was sent, in seconds; only the sender can interpret it."""
    lasting: Timestamp = {}
    """Of a lazy member: what is synced."""
    full: bool = False
    """True if the sender's disk is full."""
    sync: float | None = None
    """The seconds that the slowest of its latest syncs has taken."""
    slow: bool = False
    """True if its disk is so slow that it should be left out."""
    url: str = ""
    """In a probe under `available`, the sender's address. The receiver probes it in turn."""


class Suspect(PeerMessage, frozen=True):
    usage: ClassVar[str] = "suspect"
    about: ClassVar[str] = "storage nodes: confirm that a member is silent"
    component: Name


class Stop(PeerMessage, frozen=True):
    usage: ClassVar[str] = "stop"
    about: ClassVar[str] = "storage nodes: announce a graceful shutdown"
    have: Timestamp = {}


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
    """The view that began without that life when it shut down in order."""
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


# --- the objects of replies ---------------------------------------------------------------------


class Has(Struct, frozen=True):
    """Reply: what the answering node has in its log; and, when it has stopped the old view, what it has prepared."""

    have: Timestamp
    component: str = ""
    """The incarnation that answers, where another one may have been at its URL when it was asked."""
    prepared: tuple[Found, ...] = ()
    complete: bool = False
    """True if it knows that all members have entered the view."""

    transactions: bool = False
    """True if its release supports `commit`."""
    follows_list: bool = False
    """True if it belongs to a cluster, and its release keeps the list of servers in views."""


class Alive(Struct, frozen=True):
    """Reply to a heartbeat: what the answering node has, and reports with every message."""

    have: Timestamp
    oldest: Counter = 0
    lasting: Timestamp = {}
    """Of a lazy member: what is synced."""
    lease: float = 0.0
    """Seconds that remain of its lease, if this is the hub of a large view: they are the asking node's lease."""
    complete: bool = False
    """True if it knows that all members have entered the view."""
    full: bool = False
    """True if its disk is full."""
    sync: float | None = None
    """The seconds that the slowest of its latest syncs has taken."""
    slow: bool = False
    """True if its disk is so slow that it should be left out."""

    transactions: bool = False
    """True if its release supports `commit`."""


class Fetched(Struct, frozen=True):
    """Reply: ranges that the asking node lacks, and all that the answering one has."""

    have: Timestamp
    ranges: tuple[Range, ...] = ()


class Grant(Struct, frozen=True):
    """The key is locked, and the record prepared; else its newest version here. Or the update was executed before."""

    prepared: bool = False
    newest: Version | None = None
    more: dict[str, Version] = {}
    """The newest versions of the transaction's other keys."""
    known: tuple[str, ...] | None = None
    """The words of the reply to the update, which was executed before."""
    ok: bool = True
    after: Timestamp = {}
    expired: bool = False
    """True if the update was executed before, and its reply is forgotten."""
    superseded: Epoch | None = None
    """The epoch to which the run is fenced here, if that is higher."""
    ended: bool = False
    """True if the transaction has gone on since, or its key waits for the commit of another one: nothing was done."""


class Granted(Struct, frozen=True):
    """Reply: a grant for each key of a PREPARE, in its order, and what is logged here, those versions included."""

    grants: tuple[Grant, ...] = ()
    have: Timestamp = {}


class RunFenced(Struct, frozen=True):
    """Reply: the promise is made. The timestamp of the run's updates that are known here, and their highest number."""

    after: Timestamp = {}
    highest: Counter = 0
    open: bool = False
    """True if a record of the run in a lower epoch is prepared here: whether it is committed is not known yet."""


class Silence(Struct, frozen=True):
    """Reply: seconds since the answering node heard from a suspect."""

    silent: float


class Heard(Struct, frozen=True):
    """Reply: storage nodes that the answering node knows of, and the view that it is in."""

    heard: tuple[Member, ...] = ()
    view: str = ""
    stalled: bool = False
    """True if too few members of that view answer for it to be changed."""


class OtherView(Struct, frozen=True):
    """Refusal of a message of another view: the answering node's view, and the state that it began with."""

    view: View | None = None
    base: Timestamp = {}
    complete: bool = False
    """True if it knows that all members have entered that view."""
    counts: Counts | None = None
    """Under `available`, the updates that the view has, if the sender is not a member."""


class Promised(Struct, frozen=True):
    """Refusal during a change of the view: the highest ballot that the answering node has promised to follow."""

    promised: Counter = 0
    complete: bool = False
    """True if it knows that all members have entered the view that is being changed."""


INTRODUCTIONS = (Peer, Vouch)
PEER = (
    *(Gossip, Fetch, Prepare, Release, Forward, FenceRun),
    *(Heartbeat, Suspect, Stop, Join, Load, Flush, Level, Install),
)
"""The verbs between storage nodes."""
