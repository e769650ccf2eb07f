"""Caches the replies to updates by their ids, so that a retried update is not executed twice. An id is usually
`SESSION:N`, and a run's updates form one session. An id of another form gets a session of its own.

A session's ids below its lowest unanswered N are forgotten at once. A session expires when its client closes it
(`forget`), or when it has been idle for too long, normally for the TTL. Its further updates are then refused, for as
long as its name is retained (`MAX_EXPIRED_SESSIONS`).

Source: the client table of Viewstamped Replication (Liskov and Cowling, 2012).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from functools import lru_cache
from heapq import heappop, heappush
from typing import Any

import msgspec
from attrs import define, field

from dida import errors
from dida.base import decoding
from dida.base.records import is_step_execution
from dida.base.timestamps import Timestamp, merge_into
from dida.base.versions import Version
from dida.protocols.replication.keys import client_key
from dida.protocols.wire.messages import DURABLE_TTL, FIRST, Epoch, Error, Journal, KnownUpdate, No, Ok, Reply
from dida.storage.replication.base.batches import batches

PROMISE_BYTES = 500
"""The approximate bytes of memory for one run's fence, the record that rejects updates from its older executions."""
SINGLE_ID_PREFIX = "\0"
"""The prefix that turns an id into a session name of its own, if the id is not `SESSION:N`.

No other id gets the same session name.
"""
MAX_EXPIRED_SESSIONS = 100_000
"""The maximum number of expired sessions whose names are retained."""
MAX_IDS = 200_000
"""The limit on cached replies and fenced runs together. At this limit, clients' new updates with ids are refused.

The scheduler's commits are still accepted. No reply is evicted to make room, but idle sessions expire sooner
(`CROWDED_TTL`).
"""
TOO_MANY_ANSWERS = "too many update ids are remembered: end sessions (forget), or try again later"
MAX_BYTES = 2**28
"""The approximate limit on the memory of cached replies.

A reply can be large, because a refused conditional update returns the record's value.
"""

CROWDED_TTL = 300.0
"""The shortened TTL of idle sessions, in seconds, which applies once the cache is half full.

It never lengthens the normal TTL. A session that belongs to a step of a durable run may stay longer, until the cache is
three quarters full.
"""


def whole(session: str, number: int) -> str:
    """Rebuild an update id from its session and number. This is the inverse of `split`."""
    return session.removeprefix(SINGLE_ID_PREFIX) if session.startswith(SINGLE_ID_PREFIX) else f"{session}:{number}"


def reply_words(reply: Reply) -> tuple[str, ...]:
    """Convert an update's reply to the strings that are stored and replicated. The timestamp is left out.

    A commit's reply becomes one string, a JSON object with its versions or stale keys.
    """
    keys = _keys_of(reply)
    return reply.words if keys is None else (msgspec.json.encode(keys).decode(),)


def _keys_of(reply: Reply) -> dict[str, str | None] | None:
    return None if reply.words else reply.object.get("versions" if isinstance(reply, Ok) else "stale")


def is_commit_reply(words: tuple[str, ...]) -> bool:
    """Return True if a stored reply, as `reply_words` returns it, belongs to a `commit` request.

    Such a reply is one JSON object, while the others begin with a version.
    """
    return len(words) == 1 and words[0].startswith("{")


def applied(words: tuple[str, ...], after: Timestamp) -> Ok:
    """Rebuild the `ok` reply to an update from its stored form, the result of `reply_words`."""
    if is_commit_reply(words):
        return Ok((), {"versions": msgspec.json.decode(words[0]), "after": after})
    return answered(words, after)


def not_applied(words: tuple[str, ...], after: Timestamp) -> No:
    """Rebuild the `no` reply to an update from its stored form. `words` is empty if the record did not exist."""
    if is_commit_reply(words):
        return No((), {"stale": msgspec.json.decode(words[0]), "after": after})
    return No(words, {"after": after} if words or after else {})


@define
class _Session:
    used: float
    lowest: int = 0
    answers: dict[int, Reply] = field(factory=dict)
    numbers: list[int] = field(factory=list)
    """The keys of `answers`, as a min-heap."""
    bytes: int = 0
    spared: float = 0.0
    """The seconds for which the session was already idle when `used` was last moved forward to delay its expiry.

    Only a session that belongs to a step of a durable run gets such a delay. It may thus outlive the normal TTL.
    """
    promised: Epoch = FIRST
    """The lowest epoch (execution number) from which this session's run may still make updates."""
    journals: dict[int, tuple[str, Journal]] = field(factory=dict)
    """Maps the number of each of a run's updates to the updated key and the journal data for replaying the run."""


@lru_cache(1024)  # an update's id is split about ten times on its way
def split(id: str) -> tuple[str, int]:
    """Split an update id into its session and number. An id that is not `SESSION:N` gets a session of its own."""
    session, colon, number = id.rpartition(":")
    if session.startswith(SINGLE_ID_PREFIX):
        return SINGLE_ID_PREFIX + id, 0
    counts = len(number) < 16 and number.isascii() and number.isdigit() and (number[0] != "0" or number == "0")
    if colon and session and counts:
        return session, int(number)
    return SINGLE_ID_PREFIX + id, 0


@define
class ReplyCache:
    """The replies to executed updates, by session. Times are in seconds on the caller's clock."""

    ttl: float = 3600.0
    _sessions: dict[str, _Session] = field(factory=dict)
    _expired: OrderedDict[str, bool] = field(factory=OrderedDict)
    """The names of the expired sessions, oldest first. The value is True if the client is known to have closed it.

    `load` sets the value to False. It is an `OrderedDict` because a plain dict would have to scan deleted entries to
    find the oldest.
    """
    _last_epochs: dict[str, int] = field(factory=dict)
    """Maps each expired session to its run's last epoch (execution number). Epoch 0 is omitted."""
    size: int = 0
    bytes: int = 0

    def answer(self, id: str) -> Reply | None:
        """Return the first reply to this id, if it is known."""
        session, number = split(id)
        known = self._sessions.get(session)
        return known.answers.get(number) if known is not None else None

    def expired(self, id: str) -> bool:
        """Return True if the id's reply was forgotten: the update must not be executed."""
        session, number = split(id)
        known = self._sessions.get(session)
        return session in self._expired or (known is not None and number < known.lowest)

    def accepts(self, id: str, epoch: Epoch) -> bool:
        """Return True if an update has no reply yet, and is neither expired nor superseded."""
        return self.answer(id) is None and not self.expired(id) and self.superseded(id, epoch) is None

    def has_expired(self, session: str) -> bool:
        """Return True if the session has expired here."""
        return session in self._expired

    def knows(self, session: str) -> bool:
        """Return True if the session is alive here, or has expired here."""
        return session in self._sessions or session in self._expired

    @property
    def sessions(self) -> int:
        """The number of known sessions, expired ones included."""
        return len(self._sessions) + len(self._expired)

    @property
    def full(self) -> bool:
        return self.size >= MAX_IDS or self.bytes >= MAX_BYTES

    def _keep(
        self, session: _Session, number: int, answer: Reply, key: str = "", journal: Journal | None = None
    ) -> None:
        session.answers[number] = answer
        heappush(session.numbers, number)
        size = _bytes(answer)
        if journal is not None:
            session.journals[number] = key, journal
            size += bytes_of_journal(journal)
        self.size += 1
        self.bytes += size
        session.bytes += size

    def _drop_reply(self, session: _Session, number: int) -> None:
        size = _bytes(session.answers.pop(number))
        if number in session.journals:
            size += bytes_of_journal(session.journals.pop(number)[1])
        self.size -= 1
        self.bytes -= size
        session.bytes -= size

    def note(
        self, id: str, lowest: int, answer: Reply, now: float, key: str = "", journal: Journal | None = None
    ) -> None:
        """Cache an update's reply, together with its run's `journal` data, if any.

        The session's replies with numbers below `lowest` are dropped. Nothing is cached if the update already has a
        reply, if its number is below an earlier `lowest`, or if its client is known to have closed the session.
        """
        name, number = split(id)
        if self._expired.get(name):
            return
        session = self._sessions.pop(name, None) or _Session(now)
        self._sessions[name] = session  # the most recently used one is the last
        session.used = now
        if number not in session.answers and number >= session.lowest:
            self._keep(session, number, answer, key, journal)
        if lowest > session.lowest and not name.startswith(SINGLE_ID_PREFIX):
            session.lowest = lowest
            while session.numbers and session.numbers[0] < lowest:
                self._drop_reply(session, heappop(session.numbers))

    def retain(self, names: tuple[str, ...], now: float) -> float:
        """Reset the idle time of the named sessions. Return the seconds for which they cannot expire for being idle.

        Sessions that are unknown or have expired are ignored.
        """
        for name in names:
            if (session := self._sessions.pop(name, None)) is not None:
                self._sessions[name] = session
                session.used, session.spared = now, 0.0
        return min(self.ttl, CROWDED_TTL)

    def tick(self, now: float) -> list[str]:
        """Expire idle sessions, and return their names."""
        expired = []
        while self._sessions:
            name = next(iter(self._sessions))
            session = self._sessions[name]
            crowded = self.size >= MAX_IDS // 2 or self.bytes >= MAX_BYTES // 2
            idle = min(self.ttl, CROWDED_TTL) if crowded else self.ttl
            if session.used + idle > now:
                break
            session.spared += now - session.used
            roomy = self.size < 0.75 * MAX_IDS and self.bytes < 0.75 * MAX_BYTES
            if is_step_execution(name) and roomy and session.spared < DURABLE_TTL:
                self._sessions[name], session.used = self._sessions.pop(name), now
                continue
            self.forget(name, ended=False)
            expired.append(name)
        return expired

    def forget(self, name: str, ended: bool = True) -> None:
        """Expire a session and drop its replies. `ended` is True if its client closed it, and False if it was idle."""
        session = self._sessions.pop(name, None)
        if session is not None:
            self.size -= len(session.answers) + (session.promised is not FIRST)
            self.bytes -= session.bytes
            if session.promised.number:
                self._last_epochs[name] = session.promised.number
        self._expired.pop(name, None)
        self._expired[name] = ended
        if len(self._expired) > MAX_EXPIRED_SESSIONS:
            oldest, _ = self._expired.popitem(last=False)
            self._last_epochs.pop(oldest, None)

    def refusal(self, run: str) -> Error:
        """Return the `session-expired` error for a `fence` request whose run has expired.

        The error includes the run's last epoch (execution number), if known. The caller can then tell whether a
        reported outcome is from an outdated execution.
        """
        return Error(errors.SESSION_EXPIRED, (run,), {"last": last} if (last := self._last_epochs.get(run)) else {})

    # --- runs -----------------------------------------------------------------------------------

    def superseded(self, id: str | None, epoch: Epoch) -> Epoch | None:
        """Return the epoch of the newer execution that has taken over an update's run, or None.

        `epoch` identifies the execution that made the update.
        """
        known = self._sessions.get(split(id)[0]) if id is not None else None
        if known is None or known.promised is FIRST:  # as for nearly all
            return None
        return known.promised if known.promised > epoch else None

    def promise(self, run: str, epoch: Epoch, now: float) -> Epoch | None:
        """Fence a run, so that its updates from epochs below `epoch` are rejected.

        If it is already fenced to a higher epoch, return that epoch instead.
        """
        session = self._sessions.pop(run, None) or _Session(now)
        self._sessions[run] = session
        session.used = now
        if session.promised > epoch:
            return session.promised
        self._note_promise(session, epoch)
        return None

    def _note_promise(self, session: _Session, epoch: Epoch) -> None:
        if session.promised is FIRST and epoch > FIRST:
            self.size += 1
            self.bytes += PROMISE_BYTES
            session.bytes += PROMISE_BYTES
        session.promised = max(session.promised, epoch)

    def known_of(self, run: str) -> tuple[Timestamp, int]:
        """Return a timestamp that covers a run's executed updates, and the run's highest update number.

        Refused updates count for the number, but not for the timestamp.
        """
        session = self._sessions.get(run)
        after: Timestamp = {}
        if session is None:
            return after, 0
        for number in session.journals:
            merge_into(after, after_of(session.answers[number]))
        return after, max(session.answers, default=0)

    def updates_of(self, run: str, first: int) -> Iterator[KnownUpdate]:
        """Yield a run's executed updates in sequence, starting at update number `first`."""
        session = self._sessions.get(run)
        for number in sorted(session.journals) if session is not None else ():
            if number >= first:
                assert session is not None
                key, journal = session.journals[number]
                answer = session.answers[number]
                if (keys := _keys_of(answer)) is not None:
                    versions = {key: Version.parse(text) if text else None for key, text in keys.items()}
                    yield KnownUpdate(number, None, "", journal, versions)
                else:
                    version = Version.parse(answer.words[0]) if answer.words else None
                    yield KnownUpdate(number, version, client_key(key), journal)

    def dump(self, now: float) -> Iterator[list[Any]]:
        """Return a snapshot of all sessions for a joining node, splitting a session with many replies into pieces.

        Times are given as ages. Replies that are cached during the iteration are not included.
        """
        sessions = [
            (
                [name, now - s.used, s.lowest, s.promised],
                [
                    [n, isinstance(a, Ok), list(reply_words(a)), after_of(a), *s.journals.get(n, ())]
                    for n, a in s.answers.items()
                ],
            )
            for name, s in self._sessions.items()
        ]
        return (
            [*session, some]
            for session, answers in sessions
            for some in (batches(answers, bytes_of_dumped) if answers else [[]])
        )

    @property
    def expired_sessions(self) -> list[str]:
        """The names of the expired sessions, followed by their last epochs (execution numbers).

        A joining node needs the names so that it never executes these sessions' updates. Each epoch is encoded as the
        session's name, a newline and the number.
        """
        return [*self._expired, *(f"{name}\n{number}" for name, number in self._last_epochs.items())]

    def load(self, dumped: list[Any], expired: list[str], now: float) -> None:
        """Add one part of a snapshot to the cache: sessions from `dump`, and names from `expired_sessions`."""
        # A checkpoint lists a name after its epoch if that session was forgotten a second time.
        for text in sorted(expired, key=lambda text: "\n" in text):
            name, newline, last = text.rpartition("\n")
            if newline and last.isdecimal() and name in self._expired:
                self._last_epochs[name] = int(last)
            else:
                self._expired[text] = False
        for name, age, lowest, promised, answers in dumped:
            epoch = decoding.convert(promised, Epoch)
            session = self._sessions.setdefault(name, _Session(now - age, lowest))
            self._note_promise(session, epoch)
            for number, is_ok, words, after, *more in answers:
                key, journal = (more[0], decoding.convert(more[1], Journal)) if more else ("", None)
                self._keep(session, number, (applied if is_ok else not_applied)(tuple(words), after), key, journal)


def _bytes(answer: Reply) -> int:
    if keys := _keys_of(answer):
        return 300 + 150 * len(keys) + sum(map(len, keys))
    return 100 + sum(map(len, answer.words))


def bytes_of_journal(journal: Journal) -> int:
    """Return the approximate bytes of memory used by the journal that is stored with one update of a run."""
    return 200 + len(journal.entries)


def bytes_of_dumped(answer: list[Any]) -> int:
    """Return the approximate size in bytes of one reply from `ReplyCache.dump`."""
    return 100 + sum(map(len, answer[2])) + (len(answer[4]) + bytes_of_journal(answer[5]) if len(answer) > 4 else 0)


def answered(words: tuple[str, ...] | list[str], after: Timestamp) -> Ok:
    """Build the `ok` reply to a storage operation, with the timestamp `after`."""
    return Ok(tuple(words), {"after": after})


def after_of(reply: Reply) -> Timestamp:
    """Return the timestamp that a reply carries."""
    after: Timestamp = reply.object.get("after", {})
    return after
