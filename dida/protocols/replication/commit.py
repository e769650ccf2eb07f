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
    """Reply: the promise is made. The timestamp of the run's updates that are known here, and their highest number."""

    after: Timestamp = {}
    highest: Counter = 0
    open: bool = False
    """True if a record of the run in a lower epoch is prepared here: whether it is committed is not known yet."""
