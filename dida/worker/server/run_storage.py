"""A step's view of the storage: it uses the run's record versions and timestamp, and journals the calls.

The module is a little long because a call, its entry in the journal and its delivery are read as one piece.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from functools import partial
from typing import Any, Protocol, TypeVar

from attrs import define, field
from twisted.internet.defer import Deferred, fail, maybeDeferred, succeed
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from zope.interface import implementer

from dida import errors
from dida.base.conflicts import IN_LINE
from dida.base.records import Access, Committed, Record
from dida.base.timestamps import Timestamp
from dida.base.versions import Version
from dida.client.storage.operations import epoch_of, route_of
from dida.client.storage.sessions import KNOWN_VALUES, CausalContext, KnownValues, RunUpdate
from dida.client.storage.storage_client import StorageClient
from dida.client.storage.verbs import arguments_of
from dida.errors import BadRequest, DidaError, Unavailable
from dida.functions.defaults import KeepDefaults
from dida.functions.large import any_deleted, in_thread
from dida.functions.live import AwaitChange, RecordOnce
from dida.functions.state import AnyDeleted
from dida.functions.storage import AsyncStorage
from dida.functions.transactions import Backoff
from dida.interfaces import IStorage
from dida.protocols.wire import grammar
from dida.protocols.wire.journal import (
    ACCESS_BY_VERB,
    MAX_CARRIED_BYTES,
    Call,
    History,
    commit_text,
    fold,
    versions_in,
    versions_text,
)
from dida.protocols.wire.messages import Commit, Create, Delete, Epoch, Read, Replace, Request, UpdateIf, Write
from dida.protocols.wire.records import KnownValue, Meta
from dida.protocols.wire.texts import ENVELOPE_BYTES, plain
from dida.worker.core.budget import Awaited, Budget
from dida.worker.server.contention import Contender

MAX_DELIVERIES_PER_ITERATION = 100
"""The most storage results that are delivered to a step in one go, before the rest wait for the reactor.

Without a limit, a step that reads cached records in a loop would block the reactor.
"""
_LETTERS: dict[type[Request], str] = {Write: "w", UpdateIf: "c", Replace: "v", Create: "a", Delete: "d"}
"""The letter that stands for each kind of single-record update in the journal."""
_T = TypeVar("_T")

NO_STORAGE = "the run's scheduler knows no storage node: start it with --storage R=ID@URL, or send it: storage R ID URL"
"""The error message for a storage call on a worker that has never been told of any storage node."""


class LiveCalls(Protocol):
    """The receiver of a durable step's emitted items and `once` calls."""

    def emit(self, value: str, once: tuple[str, ...]) -> None: ...
    def once(self, call: RecordOnce, seconds: float) -> Any: ...


class _InFlight(CausalContext, eq=False):
    """The causal context for one pending storage call.

    The version that the call returns is not recorded here, but only when the step receives the result. So the arrival
    order of replies cannot affect which version the run has seen last.
    """

    refused: Record | None = None
    """The record that a refused conditional update has found."""

    def on_version(self, how: str, key: str, version: Version) -> None:
        pass

    def on_found(self, record: Record) -> None:
        self.refused = record


@define(eq=False)
class _Slot:
    """A call whose result is not delivered yet."""

    answer: Deferred[Any]
    note: Callable[[Any], None] | None = None
    """Called with the result on delivery, normally to record it. None if the call bypasses `_deliver`."""
    result: Any = None
    here: bool = field(default=False, init=False)


@implementer(IStorage)
class RunStorage(AsyncStorage):
    """The storage interface for one attempt of a step. It records the attempt's accesses in the run's metadata.

    Once a run has read or written a record, its later reads default to that version. A refused update or a conflict can
    move them on to a newer one. If the step is executed again, its calls up to its last update are replayed from the
    run's journal.

    Results are delivered one at a time, in the order of the calls, and never from inside a call. So the arrival order
    of replies cannot affect an operator that has several calls in flight.
    """

    def __init__(
        self,
        storage_client: StorageClient,
        meta: Meta,
        deadline: float,
        history: History,
        apart: Callable[[Callable[[], None]], None] | None = None,
        known: Iterable[KnownValue] = (),
        limits: KnownValues = KNOWN_VALUES,
        keep_defaults: Callable[[str], Any] = lambda text: text,
    ) -> None:
        """Set up the storage for one attempt.

        `apart(then)` must call `then` once the operator has processed the previous result. Without `apart`, the next
        result is delivered at once. `keep_defaults` handles `KeepDefaults` requests, and may return a Deferred.
        """
        self._keep_defaults = keep_defaults
        self.live: LiveCalls | None = None
        """The receiver of emitted items and `once` calls. Only a step of a durable run has one."""
        self.contender: Contender | None = None
        """The attempt's state in the queues for contended keys. It is set only on a worker."""
        self.budget: Budget | None = None
        """The step's time budget, which is paused while a call waits. It is set only on a worker."""
        self.now: Callable[[], float] = storage_client.reactor.seconds
        self.awaited: dict[str, Version | None] = {}
        """The keys that the step must wait for, with the versions that it had read if it has raised `Wait`."""
        self.deadline = deadline
        self.superseded: Epoch | None = None
        """The epoch of the execution that has superseded this one, if any."""
        self.differs = ""
        """Why this execution cannot repeat an earlier one, such as a nondeterministic operator. Usually empty."""
        self._storage_client = storage_client
        self._history = history
        self._seen = CausalContext(meta.after, meta.versions, limits=limits)
        self._versions = meta.versions
        for each in known:
            self._seen.keep(each.key, each.value, each.version)
        self._closed = ""
        self._slots: deque[_Slot] = deque()
        self.after_effects = apart
        self._calling = False
        """True while a call is being queued, when no result may be delivered."""
        self._begins = False
        self._is_delivery_scheduled = False
        """True if a delivery is scheduled for the next reactor iteration."""
        self._busy = False
        """True while the operator is still reacting to the last delivered result."""

    @property
    def records(self) -> tuple[Access, ...]:
        """The step's record accesses so far, up to MAX_RECORDS of them."""
        return tuple(self._seen.records)

    @property
    def known(self) -> tuple[KnownValue, ...]:
        """Cached record values to pass to the run's next step.

        These are the newest values that the run has read or written, up to a size limit.
        """
        known: list[KnownValue] = []
        room = self._seen.limits.run
        for key, record in reversed(self._seen.found.items()):
            if self._versions.get(key) == record.version and len(record.value) <= self._seen.limits.value:
                room -= len(key) + len(record.value)
                if room < 0:
                    break
                known.append(KnownValue(key, record.version, record.value))
        return tuple(reversed(known))

    @property
    def unanswered(self) -> int:
        """The number of calls whose result was not delivered."""
        return len(self._slots)

    @property
    def lost(self) -> Timestamp:
        """The timestamp of lost updates that the run depends on. If it is set, the step cannot go on.

        The run has seen these updates, but a storage node no longer has them.
        """
        return self._seen.lost

    def call(self, request: Request) -> Deferred[Any]:
        """Execute a storage request. If the journal has its result from an earlier execution, return that instead.

        When a conditional update fails, the record that it found counts as read.
        """
        try:
            words = arguments_of(request, texts=_texts)
            if type(request) is Read:
                return self._read(request, *words)
            if isinstance(request, Commit):
                return self._commit(Commit(*words[:2]), words[2:])
            if type(request) is Backoff:
                self._check()
                return self._outside_journal(self._pause(request.seconds), "a turn")
            if type(request) is KeepDefaults:
                return self._outside_journal(maybeDeferred(self._keep_defaults, request.text), "the leader")
            if type(request) is AnyDeleted:
                return self._outside_journal(Deferred.fromCoroutine(self._any_deleted(request)), "the storage")
            if isinstance(request, RecordOnce | AwaitChange):
                return self._outside_journal(maybeDeferred(self._live, request, *words), "the leader")
            return self._change(request, *(words[:2] if type(request) is Write else words))
        except DidaError as problem:
            return self._refused(problem)

    def _pause(self, seconds: float) -> Deferred[None]:
        if self.contender is None:
            return deferLater(self._storage_client.reactor, seconds)
        if self.contender.awaited:
            self.awaited = self.contender.awaited
            return fail(DidaError(IN_LINE, f"it had {self.contender.summary}, and waits for its turn"))
        return self.contender.pause(seconds)

    async def _any_deleted(self, request: AnyDeleted) -> bool:
        if self._history.has_updates_ahead:
            return False  # the record was written already, and the step must take the same way again
        return await in_thread(partial(any_deleted, self._history.blobs, request.references))

    def _live(self, request: RecordOnce | AwaitChange, *words: Any) -> Any:
        """Handle a `once` call or a wait for records to change. Neither is journaled."""
        if self._closed or self.live is None:
            raise Unavailable(self._closed or "this step has to run on its own")
        if isinstance(request, RecordOnce):
            return self.live.once(request, self.deadline)
        self.awaited = words[0]
        return None

    def _read(self, request: Read, key: str, version: Version | None) -> Deferred[Record]:
        """Read a record, in the given `version` if there is one.

        The default is the version that the run has already seen. If the run has seen none, the newest is read.
        """
        first_in_line = self.contender.on_read() if self.contender is not None else None
        first = key not in self._versions or version not in (None, self._versions[key])
        call = self._made("r", key, *(() if version is None else (str(version),)))
        if call.answered:
            return self._answer_from_journal(call, self._read_again, self._has_read_again)
        known = self._seen.known(key, version)
        if known is not None:
            return self._deliver_new(call, succeed(known), self._has_read)
        if first_in_line is None:
            asked = maybeDeferred(self._ask, self._in_flight(), request)
        else:
            asked = Deferred.fromCoroutine(self._read_when_first(first_in_line, request))
        return self._deliver_new(call, asked, self._has_read_first if first else self._has_read)

    async def _read_when_first(self, first_in_line: Deferred[None], request: Read) -> Any:
        await self._as_wait(first_in_line, "a turn")
        return await self._ask(self._in_flight(), request)

    def _has_read_first(self, call: Call, record: Record) -> None:
        self._history.read(call, record.value, record.version)
        self._has_read_again(call, record)

    def _has_read(self, call: Call, record: Record) -> None:
        """Note that the step has read a record, without adding a journal entry.

        No entry is needed, because the versions that the run has seen already determine the result.
        """
        self._seen.on_known(record)

    async def _read_again(self, call: Call, entry: Any) -> Record:
        version, value = Version.parse(entry[3]), entry[4]
        if value is not None:
            return Record(call.key, value, version)
        try:
            record = await self._read_version(call.key, version)
        except DidaError as problem:
            if problem.code == errors.NO_SUCH_VERSION:
                self._differs(f"executed again, needs {call.key} {version}, which was discarded")
            raise
        if fold(0, record.value) != entry[5]:
            self._differs(f"executed again, needs {call.key} {version}, whose value was lost")
            raise DidaError(errors.NOT_DETERMINISTIC, self.differs)
        return record

    def _read_version(self, key: str, version: Version) -> Deferred[Record]:
        seen = self._in_flight()
        known = seen.known(key, version)
        return self._ask(seen, Read(key, version)) if known is None else succeed(known)

    def _has_read_again(self, call: Call, record: Record) -> None:
        self._seen.on_known(record)
        # a later read of it finds it, even if it is discarded by then
        if self._versions.get(call.key) == record.version:
            self._seen.keep(call.key, record.value, record.version)

    def _change(self, request: Request, key: str, *words: str | Version | None) -> Deferred[Version | None]:
        texts = tuple(map(str, words))
        call = self._made(_LETTERS[type(request)], key, *texts)
        if words and not isinstance(words[0], str):
            texts = texts[1:]  # a version is part of the line's envelope
        if call.answered:
            return self._answer_from_journal(call, self._update_again, self._has_updated_again)
        seen = self._in_flight()

        def work() -> Deferred[Version | None]:
            return self._ask(seen, request, self._update(call, key))

        fits = self._fits(key, *texts)
        asked = maybeDeferred(work) if fits else Deferred.fromCoroutine(self._after_notes(work, key, *texts))
        return self._deliver_new(call, asked, partial(self._updated, seen))

    def _commit(self, commit: Commit, outcome: tuple[Any, ...]) -> Deferred[Committed]:
        """Commit a transaction, or answer it from the journal.

        For an atomic step, `outcome` has its output, whether it stops its chain, and the output's shape.
        """
        text, key = commit_text(commit), route_of(commit)
        call = self._made("t", "", text)
        if call.answered:
            return self._answer_from_journal(call, self._commit_again, partial(self._has_committed, commit))
        overtaken = self.contender.overtaken_keys(commit) if outcome and self.contender else []

        def work() -> Deferred[Committed]:
            return self._ask(self._in_flight(), commit, self._update(call, key))

        def note(call: Call, result: Committed) -> None:
            if self.contender is not None:
                self.contender.on_commit(commit, overtaken or result.stale, is_atomic=bool(outcome))
            unpinned = self._has_committed(commit, call, result)
            if result and commit.writes:
                groups = len(self._storage_client.replicas.groups)
                self._history.updated(call, versions_text(result.versions), self._group(key), groups)
            else:
                self._history.checked(call, result.stale, unpinned)

        if overtaken:  # all of its reads count as stale, so that it repeats them in its turn
            return self._deliver_new(call, succeed(Committed(stale=commit.checks)), note)
        call.outcome = outcome
        self._history.committing |= bool(outcome)
        texts = (key, text, *outcome[:1], *outcome[2:])
        fits = not commit.writes or self._fits(*texts)
        asked = maybeDeferred(work) if fits else Deferred.fromCoroutine(self._after_notes(work, *texts))
        return self._deliver_new(call, asked, note)

    async def _commit_again(self, call: Call, entry: Any) -> Committed:
        return Committed(versions_in(entry[4])) if entry[0] == "u" else Committed(stale=versions_in(entry[3]))

    def _has_committed(self, commit: Commit, call: Call, result: Committed) -> dict[str, Version | None]:
        """Update the record versions that the run will read after a commit.

        Written keys are read in their new versions from now on. Keys that conflicted are read afresh. Return the old
        versions of the keys that conflicted.
        """
        for key, version in result.versions.items():
            if version is not None:
                value = commit.writes[key]
                self._has_updated(Call(0, "d" if value is None else "t", key, 0, None, (), value or ""), version)
        return {key: self._seen.unpin(key) for key in result.stale}

    def _update(self, call: Call, key: str) -> RunUpdate:
        """Return the id and the journal entries to send with an update."""
        return RunUpdate(
            self._history.run,
            self._history.next_number,
            self._history.journal(call, self._group(key)),
            self._history.last,
        )

    def _fits(self, key: str, *values: str) -> bool:
        """Return True if an update can be sent now, with no separate message of journal entries before it.

        An update carries the journal entries that its group lacks, so they must fit in its message. An update that is
        too long even without entries also gives True. The result is False while the groups are unknown.
        """
        if not self._storage_client.replicas.knows_groups:
            return False
        room = self._room(key, *values)
        if self._history.bytes <= room or room < 0:  # below zero: the line is too long as it is, and is refused
            return True
        return self._history.note(self._group(key), room) is None

    async def _after_notes(self, work: Callable[[], Deferred[_T]], key: str, *values: str) -> _T:
        await self._storage_client.find_groups(self.deadline, self._keeps_trying)
        if not self._fits(key, *values):
            await self._note_ahead(self._group(key), key, self._keeps_trying, self._room(key, *values))
        return await work()

    def _room(self, *texts: str) -> int:
        """Return how many bytes of journal entries are sure to fit in an update's message.

        `texts` are the update's own key and values. The result allows for quoting.
        """
        most = self._storage_client.max_line
        if sum(map(len, texts)) < (most - ENVELOPE_BYTES) // 12:
            return min(MAX_CARRIED_BYTES, (most - ENVELOPE_BYTES) // 14)  # at most 6 bytes a character are half a line
        taken = sum(len(grammar.quote(text).encode(errors="surrogatepass")) for text in texts)
        return min(MAX_CARRIED_BYTES, (most - ENVELOPE_BYTES - taken) // 7)

    async def _note_ahead(
        self, group: int, key: str, keeps_trying: Callable[[], bool], room: int = MAX_CARRIED_BYTES
    ) -> None:
        while (note := self._history.note(group, room, self._room(key))) is not None:
            journal, some = note
            ids = RunUpdate(self._history.run, self._history.next_number, journal)
            self._seen.keeps_trying = keeps_trying
            await self._storage_client.note_as(self._seen, key, self.deadline, ids)
            self._history.carried(some, group)

    def _updated(self, seen: _InFlight, call: Call, version: Version | None) -> None:
        if version is not None:
            self._has_updated(call, version)
            self._history.updated(call, version, self._group(call.key), len(self._storage_client.replicas.groups))
            return
        found = seen.refused
        if found is not None:
            self._seen.on_found(found)
            self._history.refused(call, (found.version, found.value))
        else:
            self._history.refused(call, None, self._seen.unpin(call.key))

    def _has_updated(self, call: Call, version: Version) -> None:
        self._seen.on_version(ACCESS_BY_VERB.get(call.verb, "updated"), call.key, version)
        if call.verb == "d":
            self._seen.drop(call.key)
        else:
            self._seen.keep(call.key, call.value, version)

    async def _update_again(self, call: Call, entry: Any) -> Any:
        return Version.parse(entry[4]) if entry[0] == "u" else None

    def _has_updated_again(self, call: Call, version: Version | None) -> None:
        assert call.entry is not None
        entry = call.entry.entry
        if version is not None:
            self._has_updated(call, version)
        elif entry[3] is not None:
            found = Version.parse(entry[3])
            self._seen.on_version("refused", call.key, found)
            if entry[4] is not None:
                self._seen.on_found(Record(call.key, entry[4], found))
        elif entry[4]:
            self._seen.unpin(call.key)

    def _in_flight(self) -> _InFlight:
        return _InFlight(self._seen.after, self._versions, self._seen.found, lost=self._seen.lost)

    def _group(self, key: str) -> int:
        groups = self._storage_client.replicas.groups
        return groups.of_key(key) if len(groups) > 1 else 0

    async def relieve(self) -> None:
        """Move journal entries to the storage at the end of a step.

        The journal travels in the run's request, which would otherwise become too long.
        """
        try:
            found = self._storage_client.find_groups(self.deadline, self._may_wait)
            await self._as_wait(Deferred.fromCoroutine(found), "the storage")
            groups = {self._group(key): key for key in self._history.touched()}
            for group, key in groups.items():
                await self._as_wait(Deferred.fromCoroutine(self._note_ahead(group, key, self._may_wait)), "the storage")
        except DidaError as problem:
            if problem.code == errors.SUPERSEDED:
                self.superseded = epoch_of(problem)
            raise
        self._history.prune(len(self._storage_client.replicas.groups))

    def begin(self, start: Callable[[], _T]) -> _T:
        """Call `start`, which runs an operator until it first waits, and then deliver the results that are ready."""
        self._begins = True
        try:
            return start()
        finally:
            self._begins = False
            self._deliver()

    def close(self, why: str) -> None:
        """Refuse further calls, because the step has ended. Cancelled calls no longer count as `unanswered`."""
        self._closed = why
        if self.budget is not None:
            self.budget.end_waits(self.now())
        if self.contender is not None:
            self.contender.leave()
        for slot in [slot for slot in self._slots if slot.answer.called]:
            if slot.note is not None:
                self._slots.remove(slot)
                slot.note(slot.result)

    # --- one call -------------------------------------------------------------------------------

    def _made(self, verb: str, key: str, *rest: str) -> Call:
        """Add a storage call to the run's history, and return it.

        Raises DidaError if the step cannot go on, or if an earlier execution made a different call at this point.
        """
        self._check()
        try:
            return self._history.call(verb, key, *rest)
        except DidaError as problem:
            if problem.code == errors.NOT_DETERMINISTIC:
                self._differs(problem.words[0])
            raise

    def _ask(self, seen: CausalContext, request: Request, update: RunUpdate | None = None) -> Deferred[Any]:
        seen.keeps_trying = self._keeps_trying
        return self._storage_client.call_as(seen, request, self.deadline, update)

    def _keeps_trying(self) -> bool:
        return not self._closed and self._may_wait()

    def _may_wait(self) -> bool:
        return self.budget is not None and self.budget.may_wait(self.now())

    def _as_wait(self, asked: Deferred[_T], what: Awaited) -> Deferred[_T]:
        """Pause the step's timeout until `asked` fires.

        The timeout then resumes, even if the step receives the result only later.
        """
        if self.budget is not None and not asked.called:
            key = object()
            self.budget.begin_wait(key, what, self.now())
            asked.addBoth(self._end_wait, self.budget, key)
        return asked

    def _end_wait(self, result: Any, budget: Budget, key: object) -> Any:
        budget.end_wait(key, self.now())
        return result

    def _outside_journal(self, asked: Deferred[_T], what: Awaited) -> Deferred[_T]:
        return self._in_order(self._as_wait(asked, what), lambda result: None)

    def _deliver_new(self, call: Call, asked: Deferred[_T], note: Callable[[Call, Any], None]) -> Deferred[_T]:
        """Return a Deferred that gives the step the result of a new storage call.

        Results are delivered in the order of the calls. If the call succeeds, `note` records its result on delivery.
        """
        self._as_wait(asked, "the storage")
        if self._slots or self.after_effects is not None or asked.called:
            return self._in_order(asked, lambda result: self._note(call, note, result))
        # The only call in flight: its result is the next one to be delivered, whenever it comes.
        slot = _Slot(asked)
        self._slots.append(slot)
        asked.addBoth(self._alone, slot, call, note)
        return asked

    def _alone(self, result: Any, slot: _Slot, call: Call, note: Callable[[Call, Any], None]) -> Any:
        self._slots.remove(slot)
        if isinstance(result, Failure):
            self._note(call, note, result)
        else:
            note(call, result)
        if self._slots:
            self._deliver_soon()
        return result

    def _answer_from_journal(
        self,
        call: Call,
        answered: Callable[[Call, Any], Coroutine[Any, Any, _T]],
        note: Callable[[Call, _T], object],
    ) -> Deferred[_T]:
        """Answer a storage call that an earlier execution has already made, using its journal entry.

        When a successful result is delivered, `note` is called to record what the run has seen.
        """
        assert call.entry is not None
        entry = call.entry.entry
        error = DidaError(entry[4], *entry[5]) if entry[0] == "x" else None
        asked = Deferred.fromCoroutine(answered(call, entry)) if error is None else fail(error)

        def delivered(result: Any) -> None:
            self._history.replayed(call)
            if not isinstance(result, Failure):
                note(call, result)

        return self._in_order(self._as_wait(asked, "the storage"), delivered)

    def _refused(self, problem: DidaError) -> Deferred[Any]:
        """Fail a call in a later reactor iteration, so that an operator that ignores errors cannot hog the reactor."""
        asked: Deferred[Any] = Deferred()
        self._storage_client.reactor.callLater(0, asked.errback, problem)
        return self._in_order(asked, lambda result: None)

    def _in_order(self, asked: Deferred[_T], note: Callable[[Any], None]) -> Deferred[_T]:
        answer: Deferred[_T] = Deferred(lambda cancelled: asked.cancel())
        slot = _Slot(answer, note)
        self._slots.append(slot)
        self._calling = True
        try:
            asked.addBoth(self._arrived, slot)
        finally:
            self._calling = False
        return answer

    def _check(self) -> None:
        if self._storage_client.replicas.unknown:
            raise Unavailable(NO_STORAGE)
        if self._closed:
            raise DidaError(errors.UNAVAILABLE, self._closed)
        if self.superseded is not None:
            raise DidaError(errors.SUPERSEDED, str(self.superseded))
        if self.differs:
            raise DidaError(errors.NOT_DETERMINISTIC, self.differs)
        if self._seen.lost:
            text = (
                "updates that this run has seen were lost with a storage node, or are on the other side of a partition"
            )
            raise DidaError(errors.LOST_UPDATE, text)

    def _differs(self, what: str) -> None:
        self.differs = self.differs or what

    def _note(self, call: Call, note: Callable[[Call, Any], None], result: Any) -> None:
        if not isinstance(result, Failure):
            note(call, result)
            return
        problem = result.value
        if isinstance(problem, BadRequest):
            return  # the same call raises the same, whatever the storage is like
        if not isinstance(problem, DidaError):  # cancelled by the operator: the update may have arrived
            self._history.unsure |= call.verb != "r"
        elif problem.code == errors.SUPERSEDED:
            self.superseded = epoch_of(problem)
        elif problem.code not in (errors.LOST_UPDATE, errors.SESSION_EXPIRED, errors.NOT_DETERMINISTIC):
            self._history.unsure |= call.verb != "r" and problem.code == errors.UNKNOWN_OUTCOME
            self._history.failed(call, problem)

    def _arrived(self, result: Any, slot: _Slot) -> None:
        slot.result, slot.here = result, True
        if self._calling:
            if not self._begins:
                self._deliver_soon()
        else:
            self._deliver()

    def _deliver_soon(self) -> None:
        def deliver() -> None:
            self._is_delivery_scheduled = False
            self._deliver()

        if not self._is_delivery_scheduled:
            self._is_delivery_scheduled = True
            self._storage_client.reactor.callLater(0, deliver)

    def _deliver(self) -> None:
        """Deliver the ready results to the operator, in the order of the calls.

        If `after_effects` is set, each result is held back until the operator has processed the previous one.
        """
        for _ in range(MAX_DELIVERIES_PER_ITERATION):
            if not self._slots or not self._slots[0].here or self._busy:
                return
            slot = self._slots.popleft()
            assert slot.note is not None
            slot.note(slot.result)
            self._busy = self.after_effects is not None
            if not slot.answer.called:
                slot.answer.callback(slot.result)
            if self.after_effects is not None:
                self.after_effects(self._go_on)
        self._deliver_soon()

    def _go_on(self) -> None:
        self._busy = False
        self._deliver()


def _texts(*texts: Any, max_line: int) -> tuple[str, ...]:
    """Convert keys and values to exact `str`, or raise BadRequest. The client checks that they fit in a message."""
    for text in texts:
        if type(text) is not str:
            return tuple(each if type(each) is str else plain(each, max_line=max_line)[0] for each in texts)
    return texts
