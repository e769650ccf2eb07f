"""Stores each outermost durable run's stream: the items that its steps and flows emit, in order of arrival."""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterator

from attrs import Factory, define
from msgspec.structs import replace

from dida.protocols.wire.live import ITEM_BYTES, Items
from dida.scheduler.ledger.belongings.families import Families
from dida.scheduler.ledger.store.effects import Streamed
from dida.scheduler.ledger.store.rows import Chunk, Job
from dida.scheduler.ledger.store.slices import in_order, slices
from dida.scheduler.ledger.store.table import Table

MAX_BYTES, MAX_TOTAL_BYTES = 8 * 2**20, 2**27
"""The size limits of one stream and of all streams together. Beyond them, the oldest items are dropped."""
CHUNK_OVERHEAD_BYTES = 300
PAGE_BYTES = 100_000
MAX_RANGES = 1000
"""The most ranges of offsets in one `superseded` entry, which tells readers to disregard earlier items."""
MAX_NOTICES = 100
"""The most dropped notices (stream entries without items) that a stream remembers.

A notice takes up an offset, so it must be remembered to tell a reader how many items it has missed. Beyond this limit,
the counts of neighbouring notices are merged.
"""


def _size(items: Items) -> int:
    return CHUNK_OVERHEAD_BYTES + ITEM_BYTES * (len(items.values) + len(items.superseded)) + sum(map(len, items.values))


def _last(items: Items) -> int:
    return items.offset + max(0, len(items.values) - 1)


def _with_notice(notices: tuple[tuple[int, int], ...], dropped: Items) -> tuple[tuple[int, int], ...]:
    """Return `notices`, extended with the entry `dropped` if that entry has no items (is a *notice*).

    Each pair in `notices` is an offset, and a correction to the number of items that a reader has missed. A notice that
    replaced exactly one item needs no correction, so it is left out.
    """
    if dropped.values or dropped.missing == 1:
        return notices
    kept = [*notices, (dropped.offset, dropped.missing - 1)]
    if len(kept) > MAX_NOTICES:
        least = min(range(1, len(kept)), key=lambda index: abs(kept[index][1]))
        offset, count = kept[least - 1]
        kept[least - 1] = offset, count + kept.pop(least)[1]
    return tuple(kept)


@define(eq=False)
class Stream:
    """The chunks of one run's stream that are still stored.

    Once old chunks are dropped, a single placeholder (the *head*) marks the gap at the start.
    """

    chunks: list[Chunk] = Factory(list)
    bytes: int = 0
    stored: int = 0
    """The last offset that is committed. Readers see no later one."""

    @property
    def last(self) -> int:
        """The highest offset that has been assigned, or 0."""
        return _last(self.chunks[-1].items) if self.chunks else 0


class Streams:
    """The streams of one ledger, by the id of their run."""

    def __init__(self, table: Table, families: Families) -> None:
        self._families = families
        self._table = table
        self._streams: dict[str, Stream] = {}
        self._by_age: OrderedDict[Chunk, None] = OrderedDict()
        """The chunks of all streams, oldest first. A plain dict would be slow to find its first key after deletions."""
        self._bytes = 0
        self._number = 0

    def load(self) -> Iterator[None]:
        """Index the stored rows."""
        for chunks in slices((yield from in_order(self._table[Chunk].values(), lambda chunk: chunk.number))):
            for chunk in chunks:
                stream = self._keep(chunk)
                stream.stored = stream.last
            yield

    def _keep(self, chunk: Chunk) -> Stream:
        stream = self._streams.setdefault(chunk.run, Stream())
        stream.chunks.append(chunk)
        stream.bytes, self._bytes = stream.bytes + (size := _size(chunk.items)), self._bytes + size
        self._number = chunk.number
        if not chunk.is_head:
            self._by_age[chunk] = None
        return stream

    def last(self, run: str) -> int:
        """Return the highest offset that has been assigned in a run's stream, or 0."""
        return self._streams[run].last if run in self._streams else 0

    def append(self, run: str, source: Job, items: Items, once: tuple[str, ...] = (), event: int = -1) -> None:
        """Append an entry from the run `source` to a stream, at the next offsets.

        The entry has either items, or a notice for readers.
        """
        items = replace(items, offset=self.last(run) + 1, step=source.id, operator=source.operator)
        callers = tuple(each.id for each in self._families.lineage(source))[1:-1]
        self._table.put(chunk := Chunk(f"{run}/{items.offset}", items, self._number + 1, once, event, callers))
        stream = self._keep(chunk)
        self._table.effects.append(Streamed(run, stream.last))
        while stream.bytes > MAX_BYTES:
            self._drop_oldest(stream)
        while self._bytes > MAX_TOTAL_BYTES and self._by_age:
            oldest = next(iter(self._by_age))
            while oldest in self._by_age:
                self._drop_oldest(self._streams[oldest.run])

    def _drop_oldest(self, stream: Stream) -> None:
        head = stream.chunks[0]
        dropped = stream.chunks.pop(1) if head.is_head else head
        freed = _size(dropped.items)
        del self._by_age[dropped]
        if dropped is head:
            freed -= CHUNK_OVERHEAD_BYTES
        else:
            self._table.remove(dropped)
        head.notices = _with_notice(head.notices, dropped.items)
        head.items = Items(_last(dropped.items), "gap")
        self._table.put(head)
        stream.bytes -= freed
        self._bytes -= freed

    def supersede(self, run: str, source: Job, after: int, is_void: Callable[[Chunk], bool]) -> None:
        """Append notices that tell readers to disregard earlier chunks of a stream.

        They cover the chunks after the offset `after` for which `is_void` returns True.
        """
        ranges: list[tuple[int, int]] = []
        chunks = list(self._after(run, after))
        already_superseded = {
            offset
            for each in chunks
            for first, last in each.items.superseded
            for offset in range(max(first, chunks[0].items.offset), last + 1)
        }
        for chunk in chunks:
            if chunk.items.values and chunk.items.offset not in already_superseded and is_void(chunk):
                follows = ranges and ranges[-1][1] + 1 == chunk.items.offset
                ranges.append((ranges.pop()[0] if follows else chunk.items.offset, _last(chunk.items)))
        for first in range(0, len(ranges), MAX_RANGES):
            self.append(run, source, Items(0, "superseded", superseded=ranges[first : first + MAX_RANGES]))

    def _after(self, run: str, offset: int) -> Iterator[Chunk]:
        chunks = self._streams[run].chunks if run in self._streams else []
        first = bisect_right(chunks, offset, key=lambda chunk: _last(chunk.items))
        return (chunks[index] for index in range(first, len(chunks)))

    def on_saved(self, effect: Streamed) -> None:
        """Let readers see the items that are committed now."""
        if stream := self._streams.get(effect.run):
            stream.stored = effect.offset

    def read(self, run: str, after: int) -> list[Items]:
        """Return a page of the committed items after an offset. It begins with a gap notice if some were dropped."""
        page: list[Items] = []
        room = PAGE_BYTES
        for chunk in self._after(run, after):
            items = chunk.items
            if items.offset > self._streams[run].stored or (page and _size(items) > room):
                break
            if chunk.is_head:
                missing = items.offset - after + sum(more for offset, more in chunk.notices if offset > after)
                items = replace(items, missing=max(0, missing))
            elif not page and items.offset > after + 1:  # release 0.3 dropped chunks without leaving a head
                page.append(Items(items.offset - 1, "gap", missing=items.offset - 1 - after))
            elif items.offset <= after:
                items = replace(items, offset=after + 1, values=items.values[after + 1 - items.offset :])
            page.append(items)
            room -= _size(items)
        return page

    def chunks_of(self, run: str) -> tuple[Chunk, ...]:
        """Return the rows of a run's stream."""
        return tuple(self._streams[run].chunks) if run in self._streams else ()

    def bytes_of(self, run: str) -> int:
        """Return the approximate size of a run's stream."""
        return self._streams[run].bytes if run in self._streams else 0

    def forget(self, run: str) -> None:
        """Delete a run's stream."""
        if stream := self._streams.pop(run, None):
            self._bytes -= stream.bytes
            for chunk in stream.chunks:
                self._by_age.pop(chunk, None)
                self._table.remove(chunk)
