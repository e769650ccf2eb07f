"""Two-phase commit: how `updateif` and `commit` take effect on all storage nodes or on none.

A client asks s1 to change `stock` from 7 to 6. The key's *home* coordinates its transactions, so s1 forwards that to
s2. The home sends every member the new record, and they lock the key and vote:

    s1 -> s2  forward {"verb":"updateif","key":"stock","value":"6","old":"7","id":"c:1","view":"1@1:a","sender":"1:a"}
    s2 -> s1  prepare {"keys":[[1,"stock",1,null,[0,""],"1.1",["2:b!",0,{},"stock",2,2,"6","c:1",0,null,[]],[]]],
              "oldest":1,"view":"1@1:a","sender":"2:b"}
    s1 -> s2  ok {"grants":[{"prepared":true}],"have":{"1:a":1}}

That is round 1 of the home's transaction 1, whose record replaces version 1.1 with 2.2. Once every member has prepared
it, the transaction is committed. The home answers the `forward`, and announces the outcome in its next `prepare`:

    s2 -> s1  ok 2.2 {"after":{"2:b!":1}}
    s2 -> s1  prepare {"commits":[1],"have":{"1:a":1,"2:b!":1},"oldest":2,"view":"1@1:a","sender":"2:b"}
    s1 -> s2  ok {"have":{"1:a":1,"2:b!":1}}

So the second phase has no verb of its own. A transaction that changes nothing ends with `release` instead.
`dida.storage.replication.commit` has the rules of the coordinator and of the participants.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar

from msgspec import Struct

from dida.base.versions import Version
from dida.protocols.replication.peers import PeerMessage
from dida.protocols.replication.records import Range, Record, Transaction
from dida.protocols.wire.messages import FIRST, Concern, Counter, Epoch, Journal, Timestamp, UpdateId


class Wanted(Struct, frozen=True, array_like=True):
    """One transaction's entry in a `prepare` message: a key to lock, and perhaps a record to prepare.

    A member prepares the record unless it knows a version of the key that is newer than `base`. The record has no
    sequence number yet. Without a record, `id` identifies the update.
    """

    txn: Counter
    key: str
    round: Counter = 1
    id: UpdateId | None = None
    epoch: Epoch = FIRST
    base: Version | None = None
    """The version of the key that the record replaces, or None if the record is the key's first version."""
    record: Record | None = None
    more: tuple[str, ...] = ()
    """The transaction's other keys to lock, if there is no record."""

    @property
    def keys(self) -> Sequence[str]:
        return self.record.keys if self.record is not None else (self.key, *self.more)

    @property
    def update_id(self) -> str | None:
        return self.record.id if self.record is not None else self.id

    @property
    def update_epoch(self) -> Epoch:
        return self.record.epoch if self.record is not None else self.epoch


class Prepare(PeerMessage, frozen=True):
    usage: ClassVar[str] = "prepare"
    about: ClassVar[str] = "storage nodes: announce commits, lock keys and prepare records"
    base: Counter = 0
    """The position in the sender's stream of commits after which `commits` continue."""
    commits: tuple[Counter, ...] = ()
    """The numbers of the prepared transactions that are now committed, in commit order."""
    keys: tuple[Wanted, ...] = ()
    ranges: tuple[Range, ...] = ()
    """Earlier updates on which the records depend, and which the receiver may lack."""
    have: Timestamp = {}
    oldest: Counter = 0
    """A watermark: all of the sender's transactions with lower numbers have finished."""

    @property
    def soon(self) -> bool:
        return self.keys != ()


class Grant(Struct, frozen=True):
    """A member's vote on one transaction in a `prepare` message.

    Usually the key is now locked, and the vote says that the record is prepared or gives the key's newest version. The
    member refuses an update that was executed before, is fenced, or is outdated.
    """

    prepared: bool = False
    newest: Version | None = None
    more: dict[str, Version] = {}
    """The newest versions of the transaction's other keys."""
    known: tuple[str, ...] | None = None
    """The words of the original reply, if the update was executed before."""
    ok: bool = True
    after: Timestamp = {}
    expired: bool = False
    """True if the update was executed before, and its reply is forgotten."""
    superseded: Epoch | None = None
    """The epoch to which this member has fenced the run, if that is higher than the update's epoch."""
    ended: bool = False
    """True if the member did nothing, because the request is outdated or its key awaits another transaction's
    commit."""


class Granted(Struct, frozen=True):
    """The reply to `prepare`: a `Grant` for each of its keys in order, and the vector timestamp of the member's log.

    The timestamp covers the versions that the grants name.
    """

    grants: tuple[Grant, ...] = ()
    have: Timestamp = {}


class Ended(Struct, frozen=True, array_like=True):
    """A transaction that has ended without an update."""

    txn: Counter
    key: str
    id: UpdateId | None = None
    answer: tuple[str, ...] | None = None
    """The words of the client's `no` reply, or None if nothing was decided.

    A long value is left out, since all members have it.
    """
    after: Timestamp = {}
    """The vector timestamp of the state on which the `no` reply is based."""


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


class RunFenced(Struct, frozen=True):
    """The reply to `fencing`, which confirms that the member now rejects the run's lower epochs.

    It has the timestamp of the run's updates that the member knows, and their highest number.
    """

    after: Timestamp = {}
    highest: Counter = 0
    open: bool = False
    """True if the member has prepared a record of the run in a lower epoch, and does not know yet whether it
    commits."""
