"""Optimistic transactions: the body reads and buffers its writes, then one `commit` checks the reads and applies them.

A refused commit names the versions that all checked keys had at one instant. A read-only body is run again on that
snapshot and then needs no further check, so writers cannot starve it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from random import SystemRandom
from typing import Any, ClassVar, TypeVar

from dida.base.records import Committed, Record
from dida.base.versions import Version
from dida.blobs.handle import for_record
from dida.errors import NO_SUCH_RECORD, NO_SUCH_VERSION, TIMED_OUT, DidaError, InvalidValue
from dida.functions.encoding import encode
from dida.functions.state import MAX_CONFLICTS, REQUIRED, AsyncState
from dida.protocols.wire.messages import Commit, Read, Request, Seconds

T = TypeVar("T")
Caller = Callable[[Request], Awaitable[Any]]

BACKOFF, MAX_BACKOFF = 0.004, 0.1
"""The upper bound of the random pause after the first conflict, and the cap as it doubles, in seconds."""


class Backoff(Request, frozen=True):
    """A request to pause after a transaction's conflict. It is handled locally, and never sent to a node.

    Outside a run, the result is the current time, which is checked against the deadline. In a run, the result is None,
    because the step's timeout applies instead.

    In a run, the transaction may also queue for the contended records, for a limited time. An atomic step may get the
    error `IN_LINE` instead, and then waits at the scheduler.
    """

    seconds: Seconds


class StepCommit(Commit, frozen=True):
    """The commit of a step that runs as one transaction (an atomic step).

    It also carries the step's output, which is recorded with the commit in the run's journal of storage calls.
    """

    usage: ClassVar[str] = ""
    output: str = ""
    stop: bool = False
    shape: str = ""
    """The shape of `output` (`dida.functions.value_shapes`)."""


class _Discarded(BaseException):
    """Aborts a transaction's try as a conflict, because a version that it needs is gone.

    It is a BaseException, so that the body does not catch it.
    """


class AsyncTransaction(AsyncState):
    """One attempt at a transaction, with the same methods as `ctx.state`.

    Writes are buffered until the commit. Later reads in the transaction see them.
    """

    def __init__(self, call: Caller, snapshot: Mapping[str, Version | None]) -> None:
        super().__init__(call)
        self.checks: dict[str, Version | None] = {}
        self.writes: dict[str, str | None] = {}
        self.open = True
        self.storage_error: DidaError | None = None
        self._snapshot = snapshot
        self._values: dict[str, str | None] = {}

    @AsyncState.must_await
    async def set(self, key: str, value: object) -> None:
        text = for_record(encode(value, f"the value for {key!r}"), key)
        await self._check_blobs(key, text, self._values.get(key))
        self._write(key, text)

    @AsyncState.must_await
    async def delete(self, key: str) -> bool:
        existed = await self._value(key, None) is not None
        self._write(key, None)
        return existed

    async def _change(self, key: str, default: object, change: Callable[[str | None], tuple[str, T]]) -> T:
        while True:
            old = await self._value(key, default)
            text, result = change(old)
            await self._check_blobs(key, text, old)
            if self._values[key] == old:  # else a concurrent call has changed it during the check
                self._write(key, text)
                return result

    def _write(self, key: str, text: str | None) -> None:
        if not self.open:
            raise InvalidValue(f"the transaction has ended, so {key!r} is not changed: use it inside its function only")
        self.writes[key] = self._values[key] = text

    async def _value(self, key: str, default: object) -> str | None:
        if key not in self._values:
            record = await self._fetch(key)
            if key not in self._values:  # else a concurrent call was first
                self._values[key], self.checks[key] = (record.value, record.version) if record else (None, None)
        if self._values[key] is None and default is REQUIRED:
            raise DidaError(NO_SUCH_RECORD, key)
        return self._values[key]

    async def _fetch(self, key: str) -> Record | None:
        version = self._snapshot.get(key)
        if version is None and key in self._snapshot:
            return None
        try:
            record: Record = await self._call(Read(key, version))
        except DidaError as problem:
            if problem.code == NO_SUCH_RECORD and version is None:
                return None
            if problem.code not in (NO_SUCH_RECORD, NO_SUCH_VERSION):
                self.storage_error = problem
                raise
            self.checks = {**self._snapshot, **self.checks, key: version or Version.parse(problem.words[1])}
            raise _Discarded from None
        return record


async def transact(
    call: Caller,
    body: Callable[[AsyncTransaction], Awaitable[T]],
    seconds: float,
    commit: Callable[[AsyncTransaction, T], Commit] = lambda tx, result: Commit(tx.checks, tx.writes),
) -> T:
    """Run `body` as a transaction, and retry it after conflicts.

    Raises timed-out after `MAX_CONFLICTS` tries, or once the conflicts have lasted for `seconds`. In a run, the step's
    timeout applies in place of `seconds`.

    If `body` raises an exception after reading stale data, it is retried too. It is not retried for a cancellation, or
    for a storage failure that it does not catch.
    """
    snapshot: dict[str, Version | None] = {}
    ends = None
    for tries in range(MAX_CONFLICTS):
        tx = AsyncTransaction(call, snapshot)
        failure: BaseException | None = None
        try:
            result = await body(tx)
            tx.check_awaited()
        except (Exception, _Discarded) as problem:
            if problem is tx.storage_error or type(problem).__name__ == "CancelledError":  # Twisted's is an Exception
                raise  # stale reads did not cause it, so the body must not run again
            failure, tx.writes = problem, {}
        finally:
            tx.open = False

        discarded = isinstance(failure, _Discarded)
        reply = Committed()
        if tx.writes:
            reply = await call(commit(tx, result))
        elif discarded or not tx.checks.items() <= snapshot.items():
            reply = await call(Commit(tx.checks))
        if reply and not discarded:
            if failure is not None:
                raise failure
            return result

        snapshot = {} if tx.writes else tx.checks | reply.stale
        pause = SystemRandom().uniform(0, min(BACKOFF * 2 ** min(tries, 10), MAX_BACKOFF)) if tx.writes else 0.0
        if (now := await call(Backoff(pause))) is not None and now >= (ends := ends or now + seconds):
            break
    conflicts = describe_conflicts(tries + 1, reply.stale)
    raise DidaError(TIMED_OUT, f"the transaction had {conflicts}, and changed nothing: retry it")


def describe_conflicts(count: int, keys: Iterable[str]) -> str:
    """Return the number of a transaction's conflicts and the first keys of the last one, for an error message."""
    names = ", ".join(map(repr, list(keys)[:5]))
    return f"{count} {'conflict' if count == 1 else 'conflicts'}, last on {names}"
