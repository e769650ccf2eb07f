"""Generators that split long work on the ledger into slices, so that a new leader can send heartbeats meanwhile."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator
from heapq import merge
from itertools import islice
from typing import Any, TypeVar

T = TypeVar("T")

ROWS_PER_SLICE = 250
"""The number of rows that are indexed between two yields."""
ROWS_PER_SORT_SLICE = 20_000
"""The number of rows that are sorted between two yields. Sorting costs far less per row than indexing."""


def slices(items: Iterable[T], size: int = 0) -> Iterator[list[T]]:
    """Cut the items into lists of `size` or ROWS_PER_SLICE."""
    rest = iter(items)
    while piece := list(islice(rest, size or ROWS_PER_SLICE)):
        yield piece


def for_each(items: Iterable[T], action: Callable[[T], object]) -> Iterator[None]:
    """Call `action` with each item, and yield after each slice."""
    for piece in slices(items):
        for item in piece:
            action(item)
        yield


def in_order(items: Iterable[T], key: Callable[[T], Any]) -> Generator[None, None, Iterator[T]]:
    """Sort the items in slices, yielding after each, and return an iterator over the result.

    Later changes to `items` do not affect that iterator.
    """
    runs = []
    for piece in slices(items, ROWS_PER_SORT_SLICE):
        runs.append(sorted(piece, key=key))
        yield
    return merge(*runs, key=key)


def finish(work: Iterable[None]) -> None:
    """Run a generator of sliced work to its end, without pauses."""
    for _ in work:
        pass
