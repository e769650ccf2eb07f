"""Opens a blob outside a step, where it may belong to the system of any client in the process."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from queue import SimpleQueue
from threading import Thread
from typing import TYPE_CHECKING, BinaryIO

from dida.blobs.access import NO_CLIENT, StoreAccess
from dida.blobs.references import Reference
from dida.errors import DidaError, InvalidValue, Unavailable

if TYPE_CHECKING:
    from dida.blobs.store import BlobStore


def open_in_any(accesses: Sequence[StoreAccess], reference: Reference) -> BinaryIO:
    """Open a blob in the first of the clients' stores that has it.

    Stores whose location is known are tried first, so that no system is asked for its location needlessly.
    """
    known: list[Callable[[], BlobStore]] = []
    unknown: list[Callable[[], BlobStore]] = []
    for access in accesses:
        group = known if access.is_known else unknown
        if find := access.find:
            group.append(find)

    problems: list[DidaError] = []
    for group in (known, unknown):
        for outcome in _try_all(group, reference):
            if not isinstance(outcome, Exception):
                return outcome
            if not isinstance(outcome, DidaError):
                raise outcome
            problems.append(outcome)

    # The store that cannot be reached may be the one that has it.
    raise max(problems, key=lambda it: isinstance(it, Unavailable), default=InvalidValue(NO_CLIENT))


def _try_all(finders: Sequence[Callable[[], BlobStore]], reference: Reference) -> Iterator[BinaryIO | Exception]:
    """Open a blob in all the stores, concurrently if possible, and yield each stream or exception as it arrives.

    A stream that the caller does not consume closes itself.
    """
    outcomes: SimpleQueue[BinaryIO | Exception] = SimpleQueue()

    def attempt(find: Callable[[], BlobStore]) -> None:
        try:
            outcomes.put(find().open(reference))
        except Exception as problem:  # noqa: BLE001 - the caller raises it
            outcomes.put(problem)

    for find in finders:
        if len(finders) == 1:
            attempt(find)
            continue
        try:
            Thread(target=attempt, args=(find,), daemon=True).start()
        except RuntimeError:  # there are no threads left, or the interpreter is shutting down
            attempt(find)
    for _ in finders:
        yield outcomes.get()
