"""Fences a run: makes all members reject updates from its older executions, which have lower *epochs*. Each member
promises to do so, and reports which of the run's updates it knows.

A run that is executed again first fences its older executions, which may only be paused. The node that the worker asks
collects promises from all members of its view. A key's home aborts the run's transactions from lower epochs whose
records it has not sent yet. If such a record is already prepared, its outcome is unknown, so the member is asked again
until it is decided. Then the node fetches the run's updates that it lacks, and replies with their journals. A view
change restarts the fence.

Source: the epochs of ZooKeeper's and Kafka's fenced producers; the rules are in docs/contributors/chains.md.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any

from attrs import Factory, define

from dida import errors
from dida.base.timestamps import Timestamp, covers, merge_into
from dida.protocols.replication.commit import FenceRun, RunFenced
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import Epoch, Error, Fence, KnownUpdate, Ok, Reply
from dida.storage.replication.base.batches import MAX_BATCH_CHARACTERS
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.base.streams import incarnation_of
from dida.storage.replication.commit.coordinator import Coordinator
from dida.storage.replication.records.executed import TOO_MANY_ANSWERS, bytes_of_journal, split
from dida.storage.replication.records.operations import PendingRequest, refused, superseded, too_late
from dida.storage.replication.state.replica_state import ReplicaState

MAX_UPDATES = 1000
"""The maximum number of updates in one reply to a `fence` request."""


@define(eq=False)
class _Fencing:
    """One fence request in progress."""

    waiting: PendingRequest
    run: str
    epoch: Epoch
    first: int
    missing: set[str]
    """Members that have not promised yet."""
    asked: dict[str, FenceRun] = Factory(dict)
    """Maps each member whose promise is awaited to the message sent to it. Only the reply to that message counts."""
    after: Timestamp = Factory(dict)
    highest: int = 0


@define
class Fences:
    """Handles `fence` requests at one replica.

    `on_promise` is called with the run and the epoch whenever this replica fences a run.
    """

    context: ReplicaContext
    state: ReplicaState
    commit: Coordinator
    on_promise: Callable[[str, Epoch], None]
    _open: list[_Fencing] = Factory(list)

    def __len__(self) -> int:
        return len(self._open)

    # --- the node that is asked -----------------------------------------------------------------

    def begin(self, waiting: PendingRequest, now: float) -> None:
        """Fence a run for a client."""
        request = waiting.op.question
        assert isinstance(request, Fence)
        if len(self._open) >= self.context.config.max_waiting:
            self.context.answer(waiting.token, refused(waiting, f"{len(self._open)} fences already wait here"))
            return
        if self.state.executed.full and not self.state.executed.knows(request.run):
            self.context.answer(waiting.token, refused(waiting, TOO_MANY_ANSWERS))
            return
        if refusal := self._promise(request.run, request.epoch, now):
            self.context.answer(waiting.token, refusal)
            return
        missing = {member.incarnation for member in self.context.others()}
        fencing = _Fencing(waiting, request.run, request.epoch, request.from_, missing)
        self._open.append(fencing)
        self._ask(fencing)
        self._advance(fencing, now)

    def _promise(self, run: str, epoch: Epoch, now: float) -> Error | None:
        executed = self.state.executed
        if executed.has_expired(run):
            return executed.refusal(run)
        if by := self.state.fence(run, epoch, now):
            return superseded(by)
        self.on_promise(run, epoch)
        self.commit.supersede(run, epoch, now)
        return None

    def _ask(self, fencing: _Fencing) -> None:
        for member in self.context.others():
            if member.incarnation in fencing.missing and member.incarnation not in fencing.asked:
                message = FenceRun(**self.context.stamp(), run=fencing.run, epoch=fencing.epoch)
                fencing.asked[member.incarnation] = message
                self.context.send(member, message)

    def _known(self, run: str) -> tuple[Timestamp, int]:
        """Return a timestamp that covers the run's updates at this replica, and their highest update number.

        Updates that are logged but not applied yet are included. The timestamp leaves out former members.
        """
        after, highest = self.state.executed.known_of(run)
        for record in self.state.held.records.values():
            if record.id is not None:
                session, number = split(record.id)
                if session == run:
                    merge_into(after, record.ts)
                    highest = max(highest, number)
        alive = {s: n for s, n in after.items() if self.context.member(incarnation_of(s)) is not None}
        return alive, highest

    def on_fenced(self, peer: str, message: FenceRun, reply: Reply | None, now: float) -> None:
        """Handle a member's reply to a `FenceRun`. `reply` is None if none came, or if it belongs to another view."""
        known = grammar.structure(reply.object, RunFenced) if isinstance(reply, Ok) else None
        for fencing in [f for f in self._open if f.asked.get(peer) is message]:
            del fencing.asked[peer]
            if isinstance(reply, Error) and reply.code in (errors.SUPERSEDED, errors.SESSION_EXPIRED):
                self._end(fencing, reply)
            elif known is not None:
                if not known.open:
                    fencing.missing.discard(peer)
                merge_into(fencing.after, known.after)
                fencing.highest = max(fencing.highest, known.highest)
                self._advance(fencing, now)

    def _advance(self, fencing: _Fencing, now: float) -> None:
        """Answer a fence request if it has nothing left to wait for.

        It waits until all members have promised, and until this node has applied the run's updates that they know. It
        also waits while an update from an older execution of the run is prepared here.
        """
        if fencing.missing or self.commit.locks.has_prepared(fencing.run, fencing.epoch):
            return
        mine, highest = self._known(fencing.run)
        merge_into(fencing.after, mine)
        if not covers(self.state.value_ts, fencing.after):
            self.state.fetcher.fetch(fencing.after, now)
            return
        if self.state.executed.has_expired(fencing.run):
            self._end(fencing, self.state.executed.refusal(fencing.run))
            return
        if by := self.state.executed.superseded(f"{fencing.run}:0", fencing.epoch):
            self._end(fencing, superseded(by))
            return

        updates: list[KnownUpdate] = []
        size, following = 0, None
        for update in islice(self.state.executed.updates_of(fencing.run, fencing.first), MAX_UPDATES + 1):
            size += (
                len(update.key) + sum(30 + len(key) for key in update.versions or ()) + bytes_of_journal(update.journal)
            )
            if updates and (len(updates) == MAX_UPDATES or size > MAX_BATCH_CHARACTERS):
                following = update.number
                break
            updates.append(update)
        fields: dict[str, Any] = {"updates": updates, "highest": max(highest, fencing.highest), "after": fencing.after}
        self._end(fencing, Ok((), fields | ({"next": following} if following is not None else {})))

    def _end(self, fencing: _Fencing, reply: Reply) -> None:
        self._open.remove(fencing)
        self.context.answer(fencing.waiting.token, reply, deadline=fencing.waiting.deadline)

    # --- the other members ----------------------------------------------------------------------

    def on_fence_run(self, message: FenceRun, now: float) -> Reply:
        """Fence a run at another member's request, and reply with a summary of the run's updates here.

        The reply also says whether an update from an older epoch is prepared but undecided. The requesting node waits
        until such updates are decided, and until it has the reported updates.

        The reply is an error instead if the run has expired, or a newer execution has taken it over.
        """
        if refusal := self._promise(message.run, message.epoch, now):
            return refusal
        after, highest = self._known(message.run)
        is_open = self.commit.locks.has_prepared(message.run, message.epoch)
        return Ok((), {"after": after, "highest": highest, **({"open": True} if is_open else {})})

    # --- time, and views ------------------------------------------------------------------------

    def observe(self, now: float) -> None:
        """Advance the fences that have all promises, since the updates that they wait for may have arrived."""
        for fencing in list(self._open):
            if not fencing.missing:
                self._advance(fencing, now)

    def tick(self, now: float) -> None:
        """Ask again the members whose promises are missing, and advance the fences that have them all."""
        for fencing in self._open:
            self._ask(fencing)
        self.observe(now)

    def give_up_late(self, now: float) -> None:
        """Fail the fence requests whose deadline has passed. This is called even during a view change."""
        for fencing in list(self._open):
            if now >= fencing.waiting.deadline:
                self._end(fencing, too_late(fencing.waiting))

    def waiting(self) -> list[PendingRequest]:
        """Return the pending fence requests."""
        return [fencing.waiting for fencing in self._open]

    def give_back(self) -> list[PendingRequest]:
        """Drop all fences in progress because the membership has changed, and return their requests for a retry."""
        again = self.waiting()
        self._open.clear()
        return again
