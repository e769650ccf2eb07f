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
    """One transaction's entry in a `prepare` message: a key to lock, and optionally a record to prepare.

    A member does not prepare the record if it knows a version of the key that is newer than `base`. The record has no
    sequence number yet. If there is no record, `id` identifies the update.
    """

    txn: Counter
    key: str
    round: Counter = 1
    id: UpdateId | None = None
    epoch: Epoch = FIRST
    base: Version | None = None
    """The version of the key that the record replaces. None if the key has no version yet, or there is no record."""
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
    """The number of commits that the sender had coordinated before the first one in `commits`."""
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

    Usually the member has locked the key. The vote then either confirms that the record is prepared, or gives the key's
    newest version.

    The member refuses an update that is outdated or was executed before. It also refuses an update from a run's
    execution that a newer execution has replaced.
    """

    prepared: bool = False
    newest: Version | None = None
    more: dict[str, Version] = {}
    """The newest versions of the transaction's other keys."""
    known: tuple[str, ...] | None = None
    """The arguments of the original reply to the client, if this update is a duplicate of one that was executed."""
    ok: bool = True
    after: Timestamp = {}
    expired: bool = False
    """True if the member no longer stores replies for this update's id, so the update may have been executed before."""
    superseded: Epoch | None = None
    """The epoch of the run's newer execution, if the member refuses the update for coming from an older one."""
    ended: bool = False
    """True if the member has ignored the request.

    Either the request is outdated, or one of its keys is waiting for another transaction to commit.
    """


class Granted(Struct, frozen=True):
    """The reply to `prepare`, with one vote (`Grant`) for each entry of the request's `keys`, in the same order.

    `have` is the vector timestamp of the member's log. It includes all versions that the votes mention.
    """

    grants: tuple[Grant, ...] = ()
    have: Timestamp = {}


class Ended(Struct, frozen=True, array_like=True):
    """A transaction that has ended without an update."""

    txn: Counter
    key: str
    id: UpdateId | None = None
    answer: tuple[str, ...] | None = None
    """The arguments of the `no` reply that the client gets, or None if there is no such reply to remember.

    A long value is left out of the arguments, since all members already have it.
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
    """The reply to `fencing`. It confirms that the member now rejects updates from the run's older executions.

    `after` is the vector timestamp of the run's updates that the member knows. `highest` is the highest request number
    among them, which is the N in an id `RUN:N`.
    """

    after: Timestamp = {}
    highest: Counter = 0
    open: bool = False
    """True if the member still has an undecided update from an older execution of the run.

    The member has prepared that update, but does not know yet whether it commits.
    """
