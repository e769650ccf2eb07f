"""Forwards client requests to a key's *home*, the member that coordinates its commits, and awaits the replies."""

from __future__ import annotations

from collections.abc import Set
from typing import Any

from msgspec.structs import replace

from dida.protocols.replication.commit import Forward
from dida.protocols.replication.views import Member
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.records.executed import CROWDED_TTL
from dida.storage.replication.records.operations import PendingRequest


class Forwards:
    """One replica's forwarded requests that await a reply, by message number."""

    def __init__(self, context: ReplicaContext, secret: str) -> None:
        """Start with no pending requests. `secret` is mixed into generated update ids, so clients cannot guess them."""
        self._context = context
        self._secret = secret
        self._forwarded: dict[int, tuple[PendingRequest, str]] = {}
        """Maps each message number to its request and the member that it was sent to."""
        self._last = 0
        self._last_id = 0
        self._session = 0
        self._session_used = 0.0

    def __len__(self) -> int:
        return len(self._forwarded)

    def send(self, waiting: PendingRequest, home: Member, now: float) -> None:
        """Forward a request to `home`."""
        if not waiting.op.read_only:
            self.give_id(waiting, now)
        op = waiting.op
        self._last += 1
        self._forwarded[self._last] = waiting, home.incarnation
        message = Forward(
            **self._context.stamp(),
            verb=op.verb,
            key=op.key,
            value=op.value,
            old=op.old,
            version=op.version,
            id=op.id,
            lowest=op.lowest,
            retry=op.retry or waiting.passed_on,
            concern=op.concern,
            after=op.after,
            journal=op.journal,
            transaction=op.transaction,
            deadline=max(0.0, waiting.deadline - now),
        )
        waiting.repeated = waiting.passed_on
        waiting.passed_on = waiting.passed_on or not op.read_only
        self._context.forward(home, message, self._last, waiting.deadline - now)

    def give_id(self, waiting: PendingRequest, now: float) -> None:
        """Generate an id for an update that has none, so that it can safely be resent or restarted."""
        own = self._context.own_ids
        if waiting.op.id is None:
            waiting.op = replace(waiting.op, id=self._own_id(waiting.token, now), retry=False)
        if waiting.token in own:
            waiting.op = replace(waiting.op, lowest=next(iter(own.values())))

    def _own_id(self, token: Any, now: float) -> str:
        """Generate an id for an update that has none. Start a new session for it if the old one may have expired."""
        if now - self._session_used > min(self._context.config.session_ttl, CROWDED_TTL) / 2:
            self._session += 1
        self._session_used = now
        self._last_id += 1
        self._context.own_ids[token] = self._last_id
        return f"{self._context.incarnation}{self._secret}.{self._session}:{self._last_id}"

    def take(self, number: int) -> PendingRequest | None:
        """Remove and return the request that was forwarded as message `number`, or None if it is no longer awaited."""
        waiting, _ = self._forwarded.pop(number, (None, ""))
        return waiting

    def take_all(self) -> list[PendingRequest]:
        """Remove and return all requests."""
        taken = [waiting for waiting, _ in self._forwarded.values()]
        self._forwarded.clear()
        return taken

    def take_of(self, tokens: Set[Any]) -> list[PendingRequest]:
        """Remove and return the requests that have these tokens."""
        numbers = [number for number, (waiting, _) in self._forwarded.items() if waiting.token in tokens]
        return [self._forwarded.pop(number)[0] for number in numbers]

    def take_back(self) -> list[PendingRequest]:
        """Remove and return the requests that were sent to nodes that are no longer members."""
        gone = [number for number, (_, home) in self._forwarded.items() if self._context.member(home) is None]
        return [self._forwarded.pop(number)[0] for number in gone]
