"""Splits many items into a few messages of bounded size."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

_T = TypeVar("_T")

MAX_BATCH_CHARACTERS = 256 * 1024
"""The approximate limit on the characters of keys, values and the like in one message. A single item may be larger."""
MAX_BATCH_ITEMS = 2000
"""The maximum number of items in one list that `batches` yields."""


def batches(things: Iterable[_T], size: Callable[[_T], int]) -> Iterator[list[_T]]:
    """Yield the items in lists that each fit into one message. `size` returns an item's size in characters."""
    batch: list[_T] = []
    room = MAX_BATCH_CHARACTERS
    for thing in things:
        taken = size(thing)
        if batch and (taken > room or len(batch) == MAX_BATCH_ITEMS):
            yield batch
            batch, room = [], MAX_BATCH_CHARACTERS
        batch.append(thing)
        room -= taken
    if batch:
        yield batch
