"""Work that grows with the ledger is written as a generator, so that a new leader can send heartbeats in between."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from heapq import merge
from itertools import islice
from typing import Any, TypeVar

T = TypeVar("T")

SLICE = 250
"""The number of rows that are indexed between two yields."""
SORT_SLICE = 20_000
"""The same for sorting, which costs far less for each row."""


def slices(items: Iterable[T], size: int = 0) -> Iterator[list[T]]:
    """Cut the items into lists of `size` or SLICE."""
    rest = iter(items)
    while piece := list(islice(rest, size or SLICE)):
        yield piece


def for_each(items: Iterable[T], action: Callable[[T], object]) -> Iterator[None]:
    """Call `action` with each item, and yield after each slice."""
    for piece in slices(items):
        for item in piece:
            action(item)
        yield


def in_order(items: Iterable[T], key: Callable[[T], Any]) -> Generator[None, None, Iterator[T]]:
    """Return an iterator over `sorted(items, key=key)`. It no longer depends on `items`."""
    runs = []
    for piece in slices(items, SORT_SLICE):
        runs.append(sorted(piece, key=key))
        yield
    return merge(*runs, key=key)


def finish(work: Iterable[None]) -> None:
    """Do all of the work at once."""
    for _ in work:
        pass
