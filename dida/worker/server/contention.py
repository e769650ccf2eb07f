"""Lets the transactions of a worker's steps take turns after a conflict (`dida.base.key_queues`).

A transaction waits for its turn in place of its backoff. An atomic step that would overtake the waiting ones has its
commit refused on the worker, and so joins them.

A durable atomic step waits in the ledger instead (`dida.scheduler.ledger.steps.record_lines`). When its turn has come
there, it also takes one here, before its first read, because other kinds of steps know only this worker's queues.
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

TURN_MARGIN = 1.0
"""A turn expires after twice the duration of the transaction's last try, plus this many seconds."""
MAX_WAIT = 300.0
"""The seconds after which a transaction that still lacks its turn tries anyway."""


class Contention:
    """The queues of one worker, and the attempts that are in them."""

    def __init__(self, reactor: Any) -> None:
        self.reactor = reactor
        self.queues = KeyQueues()
        self._owners: dict[Ticket, Contender] = {}
        self._numbers = count()

    def contender(self, start: float, timeout: float) -> Contender:
        """Return the state for an attempt with that timeout, whose run began at `start`."""
        return Contender(self, start, next(self._numbers), timeout)

    def exchange(self, owner: Contender, old: Ticket | None, new: Ticket | None) -> None:
        """Replace an attempt's ticket, and wake the attempts whose turn begins."""
        if old is not None:
            del self._owners[old]
        if new is not None:
            self._owners[new] = owner
        for ticket in self.queues.exchange(old, new):
            self._owners[ticket].on_turn()


class Contender:
    """One attempt's conflicts and its place in the queues."""

    def __init__(self, contention: Contention, start: float, number: int, timeout: float) -> None:
        self.awaited: dict[str, Version | None] = {}
        """Set once the step has to wait in the ledger (`dida.base.conflicts`)."""
        self._has_lines = False
        self._held: Collection[str] = ()
        self._reserved: Collection[str] = ()
        self._contention = contention
        self._reactor = contention.reactor
        self._age = start, number
        self._held_for = min(timeout, MAX_WAIT)
        self._conflicts = 0
        self._stale: Collection[str] = ()
        self._wanted: frozenset[str] = frozenset()
        self._ticket: Ticket | None = None
        self._try_began: float | None = None
        self._try_seconds = 0.0
        self._wakeup: IDelayedCall | None = None
        self._expiry: IDelayedCall | None = None
        """The end of its turn; None unless it has the turn."""

    @property
    def summary(self) -> str:
        """The conflicts since its last successful commit, in words; empty if there were none."""
        return describe_conflicts(self._conflicts, self._stale) if self._conflicts else ""

    def use_lines(self, held: Collection[str], reserved: Collection[str], seconds: float = 0.0) -> None:
        """Let an atomic step wait in the ledger. It has the turn on `held`, and `reserved` are the keys with a line.

        `seconds` is the length of that turn, if the leader limits it.
        """
        self._held_for = seconds or self._held_for
        self._has_lines = True
        self._held = held
        self._reserved = reserved
        self._wanted = frozenset(held)

    def on_read(self) -> Deferred[None] | None:
        """Note a read. The first one after a commit begins a try. Return what it has to wait for, if anything."""
        if self._try_began is not None:
            return None
        self._try_began = self._reactor.seconds()
        return self.pause(0.0) if self._held and self._wanted and self._ticket is None else None

    def overtaken_keys(self, commit: Commit) -> list[str]:
        """Return the keys that a commit would write out of turn. One without checks has no conflicts to wait for."""
        if not commit.checks:
            return []
        keys = [key for key in self._reserved if key in commit.writes and key not in self._held]
        return keys if self._expiry is not None else keys + self._contention.queues.contended(commit.writes)

    def on_commit(self, commit: Commit, stale: Collection[str], is_atomic: bool = False) -> None:
        """Note the keys for which a commit was refused; none if it has succeeded. `is_atomic`: it ends the step."""
        if self._try_began is not None:
            self._try_seconds = self._reactor.seconds() - self._try_began
            self._try_began = None
        self._conflicts = self._conflicts + 1 if stale else 0
        self._stale = stale
        if stale and commit.writes:
            self._wanted = self._wanted.intersection([*commit.checks, *commit.writes]).union(stale)
            if is_atomic and self._has_lines:
                self.awaited = dict.fromkeys(fitting_keys(chain(sorted(stale), sorted(self._wanted))), OUTDATED)
        else:
            self.leave()

    def pause(self, backoff: float, longest: float = MAX_WAIT) -> Deferred[None]:
        """Wait for its turn, for at most `longest` seconds, or for `backoff` seconds if it has nothing to queue for."""
        if not self._wanted or (self._wakeup is not None and self._wakeup.active()):
            return deferLater(self._reactor, backoff)
        paused: Deferred[None] = Deferred(lambda _: self.leave())
        seconds = max(backoff, longest)
        self._wakeup = self._reactor.callLater(seconds, lambda: None if paused.called else paused.callback(None))
        self._exchange(Ticket(*self._age, self._wanted))
        return paused

    def on_turn(self) -> None:
        """Begin its turn, which expires so that a stuck step does not block the others."""
        seconds = self._held_for if self._held else 2 * self._try_seconds  # its last try was elsewhere
        self._expiry = self._reactor.callLater(TURN_MARGIN + seconds, self.leave)
        self._wake()

    def leave(self) -> None:
        """Give up its turn or its place."""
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
