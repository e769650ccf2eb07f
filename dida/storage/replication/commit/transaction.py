"""The state of one two-phase commit at its coordinator, and the allowed transitions."""

from __future__ import annotations

from attrs import Factory, define

from dida.base.timestamps import Timestamp
from dida.base.versions import Version
from dida.protocols.replication.commit import Grant
from dida.protocols.replication.records import Record
from dida.protocols.wire.messages import Reply
from dida.storage.replication.records.operations import PendingRequest, ReplicaRequest

QUEUED, LOCKING, PREPARING, COMPARING, HOLDING, RELEASING, ENDED = (
    *("queued", "locking", "preparing", "comparing"),
    *("holding", "releasing", "ended"),
)

TRANSITIONS: dict[str, dict[str, str]] = {
    QUEUED: {
        PREPARING: "the local value is `old` and the gossip delay is over: send PREPARE",
        LOCKING: "the local value differs, or it is a retry or a read: lock only",
        ENDED: "answered by the previous commit, or deadline",
    },
    LOCKING: {
        COMPARING: "all locks granted",
        HOLDING: "a duplicate that must still meet its write concern",
        ENDED: "a duplicate, or deadline",
    },
    PREPARING: {
        COMPARING: "a member has a newer version",
        RELEASING: "a duplicate, or a member refuses",
        ENDED: "all members prepared: commit",
    },
    COMPARING: {
        PREPARING: "the newest value is `old`, or it is a write: next PREPARE round",
        HOLDING: "a mismatch or a read: wait until all members hold the value",
        RELEASING: "refused, and members may have prepared it",
        ENDED: "no record, a duplicate, or deadline",
    },
    HOLDING: {ENDED: "all members hold the value, or deadline"},
    RELEASING: {ENDED: "all members released it"},
    ENDED: {},
}
"""Maps each state of a transaction to the states that may follow, each with its condition.

A membership change ends every transaction. If all surviving members have prepared the record, it is committed.
Otherwise, the transaction starts again. Once its record has been sent, a transaction does not end at a deadline.
"""


@define(eq=False)
class OpenTransaction:
    """What the coordinator knows about a transaction."""

    op: ReplicaRequest
    waiters: list[PendingRequest]
    """The requests that wait for its outcome. A retry with the same id joins them."""
    start_at: float
    """The time from which the update may be proposed to the members. The gossip delay can postpone it.

    A node that is shutting down does not wait for this time.
    """
    keys: tuple[str, ...]
    number: int = 0
    """The transaction's number, which is assigned when it starts. A coordinator's numbers only grow."""
    round: int = 0
    state: str = QUEUED
    asked: set[str] = Factory(set)
    """The members whose vote in this round is awaited."""
    grants: dict[str, Grant] = Factory(dict)
    """The votes of this round, by member."""
    seen: dict[str, Timestamp] = Factory(dict)
    """For each member, the vector timestamp of the updates that it had logged when it voted."""
    record: Record | None = None
    """The update proposed in this round. It gets its sequence number when it is committed."""
    base: Version | None = None
    """The version that the record replaces."""
    was_sent: bool = False
    """True once a record has been sent in any round, so that some members may have prepared it."""
    mark: int = 0
    """The number of the log entry that must be synced before the coordinator's own vote counts."""
    answer: Reply | None = None
    """The reply that is withheld while the transaction is in state `HOLDING` or `RELEASING`."""
    holding: Timestamp = Factory(dict)
    """The timestamp of the updates that all members must have logged before `answer` is sent."""
    settled: bool = False
    """True if all members had the newest versions of the transaction's keys when it ended.

    The transactions that are queued behind it can then be answered from these versions.
    """

    @property
    def is_in_doubt(self) -> bool:
        """True if a membership change might still commit this transaction.

        That is so once its record may be prepared on a disk or at another member.
        """
        return self.was_sent or self.mark > 0

    def become(self, state: str) -> None:
        """Move to `state`, asserting that `TRANSITIONS` allows it."""
        assert state in TRANSITIONS[self.state], f"a transaction that is {self.state} can't become {state}"
        self.state = state
