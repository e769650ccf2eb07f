"""A replica's internal form of client requests, and the errors with which it refuses them."""

from __future__ import annotations

from enum import Enum, auto
from typing import Any

from attrs import define
from msgspec import Struct

from dida import errors
from dida.base.timestamps import Timestamp
from dida.base.versions import Version
from dida.errors import BadRequest
from dida.protocols.replication.commit import Forward
from dida.protocols.replication.keys import LEDGER, LOCK_ONLY, client_key, stored_key
from dida.protocols.replication.records import Transaction
from dida.protocols.wire.messages import (
    FIRST,
    Commit,
    Concern,
    Create,
    Delete,
    Epoch,
    Error,
    Fence,
    Home,
    Journal,
    LedgerCommit,
    LedgerList,
    LedgerRead,
    ListRecords,
    Note,
    Read,
    Replace,
    Request,
    UpdateIf,
    Versions,
    Write,
    verb_of,
)
from dida.storage.replication.records.store import Entry

Question = ListRecords | Versions | Home | Fence
CONDITIONAL_VERBS = ("updateif", "replace", "create", "delete", "commit")
"""The verbs of conditional updates, which depend on a key's newest version, and so run at its coordinator."""


class ReplicaRequest(Struct, frozen=True, kw_only=True, gc=False):
    """A client's request in normalized form, whether it came directly or was forwarded by another replica."""

    verb: str
    key: str
    """The request's key, escaped or prefixed like the keys in the store. For a commit, it is the first key."""
    version: Version | None = None
    """The version to read, or the one that a `replace` or `delete` expects to be the newest.

    None stands for whichever is the newest.
    """
    latest: bool = False
    value: str | None = ""
    """The value to write, or None to delete the record. A commit has its values in `transaction` instead."""
    old: str = ""
    id: str | None = None
    lowest: int = 0
    retry: bool = False
    concern: Concern = 1
    early: bool = False
    """True if the write is to be sent to one other member at once, without the gossip delay."""
    after: Timestamp = {}
    forwarded: bool = False
    journal: Journal | None = None
    question: Question | None = None
    """The original message of a `list`, `versions`, `home` or `fence` request, and otherwise None."""
    transaction: Transaction | None = None

    @property
    def ledger(self) -> bool:
        return self.key.startswith(LEDGER)

    @property
    def read_only(self) -> bool:
        """True if the verb is `read`, or for a commit that has no writes and no `journal`."""
        if self.transaction is not None:
            return not self.transaction.writes and self.journal is None
        return self.verb == "read"

    @property
    def epoch(self) -> Epoch:
        """The epoch (execution number) of the run that made this update, or `FIRST` if it has no `journal`."""
        return self.journal.epoch if self.journal is not None else FIRST

    @property
    def compares(self) -> bool:
        """True for a conditional update, whose outcome depends on the newest version."""
        return self.verb in CONDITIONAL_VERBS

    def applies_to(self, newest: Entry | None) -> bool:
        """Return True if a single-key update's condition holds for the key's `newest` version, which may be None."""
        value = newest.value if newest is not None else None
        if self.verb == "create":
            return value is None
        if self.verb == "updateif":
            return value == self.old
        return newest is not None and value is not None and self.version in (None, newest.version)


class Obstacle(Enum):
    """A reason why a replica cannot answer a client's request by itself right now."""

    OTHER_GROUP = auto()
    VIEW_CHANGE = auto()
    NO_LEASE = auto()
    OUTVOTED = auto()
    """More listed nodes have the records of another group than this view has members."""
    LOCKED = auto()
    """A transaction has locked the key."""
    LOG_FULL = auto()
    TOO_MANY_REPLIES = auto()
    """The reply cache is full."""
    TOO_FEW_MEMBERS = auto()
    """The group has fewer members than the write concern requires."""
    NO_ROOM = auto()
    """The node cannot store another version, because its memory or disk is full, or its on-disk log is corrupt."""


@define(eq=False)
class PendingRequest:
    """A request that is not answered yet. `deadline` and `parked_at` are times of the replica's clock."""

    token: Any
    op: ReplicaRequest
    deadline: float
    passed_on: bool = False
    """True if the update may already have taken effect.

    That is so if it was forwarded, or if it was prepared for a commit before the membership changed.
    """
    repeated: bool = False
    """True if the request was forwarded as a retry, and an earlier attempt may already have taken effect."""
    parked_at: float | None = None
    """When the request began to wait for this replica to be able to answer it, or None if it is not waiting."""


def operation(request: Request) -> ReplicaRequest | None:
    """Convert a client's message into a `ReplicaRequest`.

    Return None for a request that `Replica` handles separately, such as a watch. Raises BadRequest if a commit has too
    many keys, or a journal has the wrong verb.
    """
    match request:
        case Read():
            return ReplicaRequest(
                verb="read",
                key=stored_key(request.key, isinstance(request, LedgerRead)),
                version=request.version,
                latest=request.latest and request.version is None,
                after=request.after,
            )
        case Write():
            return _update(request, "write", request.value, concern=request.concern, early=request.early)
        case UpdateIf():
            return _update(request, "updateif", request.new, old=request.old)
        case Replace():
            return _update(request, "replace", request.new, version=request.version)
        case Create():
            return _update(request, "create", request.value)
        case Delete():
            return _update(request, "delete", None, version=request.version)
        case Commit():
            return _commit(request)
        case Note():
            note = request.journal
            if note.verb != "n":
                raise BadRequest(f'the journal of a note has the verb "n", not "{note.verb}"')
            key = stored_key(request.key)
            return ReplicaRequest(verb="write", key=key, id=request.id, journal=note, after=request.after)
        case Fence():
            return ReplicaRequest(verb="fence", key=stored_key(request.run), question=request)
        case ListRecords():
            key = stored_key(request.from_, isinstance(request, LedgerList))
            return ReplicaRequest(verb="list", key=key, question=request, after=request.after)
        case Versions() | Home():
            return ReplicaRequest(verb=verb_of(type(request)), key=stored_key(request.key), question=request)
    return None


def _commit(request: Commit) -> ReplicaRequest:
    ledger = isinstance(request, LedgerCommit)
    count = len(request.checks.keys() | request.writes.keys())
    if count > request.max_keys:
        raise BadRequest(f"too many keys: a commit can check and write at most {request.max_keys}, not {count}")
    checks = {stored_key(key, ledger): version for key, version in request.checks.items()}
    writes = {LEDGER + key if ledger else stored_key(key): value for key, value in request.writes.items()}
    earlier = {}
    if isinstance(request, LedgerCommit) and count and (request.user_checks or request.user_writes):
        checks |= {stored_key(key): version for key, version in request.user_checks.items()}
        writes |= {stored_key(key): values[-1] for key, values in request.user_writes.items()}
        earlier = {stored_key(key): values[:-1] for key, values in request.user_writes.items() if len(values) > 1}
    if not count:  # it still needs a queue and a lock, which no other update shares
        checks[(LEDGER if ledger else "") + LOCK_ONLY + (request.id or "")] = None
    transaction = Transaction(checks, writes, earlier, isinstance(request, LedgerCommit) and request.overdraw)
    if not writes and request.journal is None:  # like a read, it is safe to repeat and needs no id
        return ReplicaRequest(verb="commit", key=transaction.first_key, after=request.after, transaction=transaction)
    return _update(request, "commit", None, transaction=transaction)


def _update(
    request: Write | UpdateIf | Replace | Create | Delete | Commit, verb: str, value: str | None, **rest: Any
) -> ReplicaRequest:
    if request.journal is not None and request.journal.verb == "n":
        raise BadRequest('the verb "n" is for the journal of a note: expected "w" or "c"')
    return ReplicaRequest(
        verb=verb,
        key=rest["transaction"].first_key if isinstance(request, Commit) else stored_key(request.key),
        value=value,
        id=request.id,
        lowest=request.lowest,
        retry=request.retry,
        after=request.after,
        journal=request.journal,
        **rest,
    )


def forwarded(message: Forward) -> ReplicaRequest:
    """Convert another replica's `Forward` message into a `ReplicaRequest`.

    Raises BadRequest if its verb cannot be forwarded.
    """
    if message.verb not in ("read", "write", *CONDITIONAL_VERBS):
        raise BadRequest(f"{message.verb} cannot be forwarded: expected read, write, {', '.join(CONDITIONAL_VERBS)}")
    return ReplicaRequest(
        verb=message.verb,
        key=message.key,
        latest=message.verb == "read",
        value=message.value,
        old=message.old,
        version=message.version,
        id=message.id,
        lowest=message.lowest,
        retry=message.retry or message.verb == "write",
        concern=message.concern,
        after=message.after,
        journal=message.journal,
        transaction=message.transaction,
        forwarded=True,
    )


def no_such_record(key: str, deleted: Entry, after: Timestamp) -> Error:
    """Return the error for a read of a deleted record. The timestamp `after` covers the deletion."""
    return Error(errors.NO_SUCH_RECORD, (client_key(key),), {"deleted": str(deleted.version), "after": after})


def too_late(waiting: PendingRequest) -> Error:
    """Return the error for a request whose deadline has passed."""
    return refused(waiting, "not possible within the deadline; nothing was changed, try again")


def refused(waiting: PendingRequest, why: str) -> Error:
    """Return the error for a request that this node did not execute.

    It is `unavailable` if it is certain that nothing changed, and `unknown-outcome` if an earlier try may take effect.
    """
    if waiting.passed_on or (waiting.op.id is not None and waiting.op.retry):
        return unknown_outcome()
    return Error(errors.UNAVAILABLE, (why,))


def no_room(waiting: PendingRequest, why: str) -> Error:
    """Return the error for an update that does not fit into the storage.

    It is normally `storage-full`, but `unknown-outcome` if an earlier attempt by this node may still succeed. A
    client's own earlier attempts do not count, because the client knows about them.
    """
    return unknown_outcome() if waiting.passed_on else Error(errors.STORAGE_FULL, (why,))


def superseded(by: Epoch) -> Error:
    """Return the error for an update whose run has been taken over by the newer execution `by`."""
    return Error(errors.SUPERSEDED, (str(by), "a newer execution has taken over the run"), {"epoch": by})


def unknown_outcome() -> Error:
    """Return the error of an update that may or may not take effect."""
    return Error(errors.UNKNOWN_OUTCOME, ("not known within the deadline; ask again with the same id",))
