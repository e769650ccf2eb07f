"""Queues the transactions of a worker's steps by key after a conflict (`dida.base.key_queues`).

A transaction waits until it holds its keys, instead of backing off. An atomic step that would overtake the waiting ones
has its commit refused on the worker, and so joins them.

A durable atomic step waits in the ledger instead (`dida.scheduler.ledger.steps.record_lines`). Once it holds its keys
there, it also queues for them here, before its first read, because other kinds of steps know only this worker's queues.
"""

from __future__ import annotations

from collections.abc import Collection
from itertools import chain, count
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.task import deferLater

from dida.base.conflicts import OUTDATED, fitting_keys
from dida.base.key_queues import KeyQueues, Ticket
from dida.base.versions import Version
from dida.functions.transactions import describe_conflicts
from dida.protocols.wire.messages import Commit

KEY_HOLD_MARGIN_SECONDS = 1.0
"""The extra seconds for which a transaction may hold its keys.

They are added to twice the duration of its last try. If the step holds keys at the scheduler, they are added to the
time limit for those instead.
"""
MAX_KEY_WAIT_SECONDS = 300.0
"""The most seconds that a transaction queues for its keys before it tries anyway."""


class Contention:
    """One worker's queues for contended keys, and the attempts that are in them."""

    def __init__(self, reactor: Any) -> None:
        self.reactor = reactor
        self.queues = KeyQueues()
        self._owners: dict[Ticket, Contender] = {}
        self._numbers = count()

    def contender(self, start: float, timeout: float) -> Contender:
        """Create the `Contender` for an attempt with that timeout, whose run began at `start`."""
        return Contender(self, start, next(self._numbers), timeout)

    def exchange(self, owner: Contender, old: Ticket | None, new: Ticket | None) -> None:
        """Replace an attempt's ticket in the queues, and wake the attempts that now hold their keys."""
        if old is not None:
            del self._owners[old]
        if new is not None:
            self._owners[new] = owner
        for ticket in self.queues.exchange(old, new):
            self._owners[ticket].on_first_in_line()


class Contender:
    """Tracks one attempt's transaction conflicts, and its position in the queues for contended keys."""

    def __init__(self, contention: Contention, start: float, number: int, timeout: float) -> None:
        self.awaited: dict[str, Version | None] = {}
        """The keys for which the step must queue in the ledger (`dida.base.conflicts`). Usually empty."""
        self._queues_in_ledger = False
        self._held: Collection[str] = ()
        self._reserved: Collection[str] = ()
        self._contention = contention
        self._reactor = contention.reactor
        self._age = start, number
        self._held_for = min(timeout, MAX_KEY_WAIT_SECONDS)
        self._conflicts = 0
        self._stale: Collection[str] = ()
        self._wanted: frozenset[str] = frozenset()
        self._ticket: Ticket | None = None
        self._try_began: float | None = None
        self._try_seconds = 0.0
        self._wakeup: IDelayedCall | None = None
        self._expiry: IDelayedCall | None = None
        """The timer that releases the attempt's keys. It is None unless the attempt holds them."""

    @property
    def summary(self) -> str:
        """A description of the attempt's conflicts since its last successful commit; empty if there were none."""
        return describe_conflicts(self._conflicts, self._stale) if self._conflicts else ""

    def use_lines(self, held: Collection[str], reserved: Collection[str], seconds: float = 0.0) -> None:
        """Make an atomic step wait in the scheduler's queues for contended keys, if it has a conflict.

        `reserved` are the keys that have a queue at the scheduler. `held` are the keys that this step now holds there.
        `seconds` is the leader's limit on holding them, or 0.
        """
        self._held_for = seconds or self._held_for
        self._queues_in_ledger = True
        self._held = held
        self._reserved = reserved
        self._wanted = frozenset(held)

    def on_read(self) -> Deferred[None] | None:
        """Note that the transaction is about to read. The first read starts a new try of the transaction.

        Return a Deferred if the read must first wait for the transaction's keys.
        """
        if self._try_began is not None:
            return None
        self._try_began = self._reactor.seconds()
        return self.pause(0.0) if self._held and self._wanted and self._ticket is None else None

    def overtaken_keys(self, commit: Commit) -> list[str]:
        """Return the keys that a commit would write although other transactions are queued for them.

        A commit without checks cannot conflict, so its list is empty. This worker's own queues are ignored while the
        attempt holds keys in them.
        """
        if not commit.checks:
            return []
        keys = [key for key in self._reserved if key in commit.writes and key not in self._held]
        return keys if self._expiry is not None else keys + self._contention.queues.contended(commit.writes)

    def on_commit(self, commit: Commit, stale: Collection[str], is_atomic: bool = False) -> None:
        """Record a commit's outcome. `stale` has the keys that conflicted, and is empty after a success.

        `is_atomic` means that the commit finishes the step.
        """
        if self._try_began is not None:
            self._try_seconds = self._reactor.seconds() - self._try_began
            self._try_began = None
        self._conflicts = self._conflicts + 1 if stale else 0
        self._stale = stale
        if stale and commit.writes:
            self._wanted = self._wanted.intersection([*commit.checks, *commit.writes]).union(stale)
            if is_atomic and self._queues_in_ledger:
                self.awaited = dict.fromkeys(fitting_keys(chain(sorted(stale), sorted(self._wanted))), OUTDATED)
        else:
            self.leave()

    def pause(self, backoff: float, longest: float = MAX_KEY_WAIT_SECONDS) -> Deferred[None]:
        """Wait before the transaction's next try, normally by queuing for its keys for up to `longest` seconds.

        Sleep `backoff` seconds instead if it wants no keys, as after a read-only commit, or is already waiting.
        """
        if not self._wanted or (self._wakeup is not None and self._wakeup.active()):
            return deferLater(self._reactor, backoff)
        paused: Deferred[None] = Deferred(lambda _: self.leave())
        seconds = max(backoff, longest)
        self._wakeup = self._reactor.callLater(seconds, lambda: None if paused.called else paused.callback(None))
        self._exchange(Ticket(*self._age, self._wanted))
        return paused

    def on_first_in_line(self) -> None:
        """Wake the attempt, because it has reached the front of the queues and now holds its keys.

        The keys are released after a time limit, so that a stuck step cannot block others.
        """
        seconds = self._held_for if self._held else 2 * self._try_seconds  # its last try was elsewhere
        self._expiry = self._reactor.callLater(KEY_HOLD_MARGIN_SECONDS + seconds, self.leave)
        self._wake()

    def leave(self) -> None:
        """Release the attempt's keys, or leave the queues for them."""
        self._wanted = frozenset()
        if self._ticket is not None:
            self._exchange(None)
            self._wake()

    def _wake(self) -> None:
        if self._wakeup is not None and self._wakeup.active():
            self._wakeup.reset(0)

    def _exchange(self, ticket: Ticket | None) -> None:
        if self._expiry is not None and self._expiry.active():
            self._expiry.cancel()
        self._expiry = None
        old, self._ticket = self._ticket, ticket
        self._contention.exchange(self, old, ticket)
