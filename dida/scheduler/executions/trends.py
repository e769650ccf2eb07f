"""Finished runs and queue depths over an hour, a day and a week.

They are counted in buckets of time as they happen, so a report costs the same however many runs there were. Each
scheduler process writes only its own buckets, and of two copies of a bucket the higher revision wins. Copies from the
disk and from other schedulers can therefore be merged repeatedly and in any order.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import takewhile
from typing import Any

import msgspec
from msgspec.structs import replace

from dida.protocols.wire.runs import DONE, FAILED

RANGES = {"hour": (60, 60), "day": (900, 96), "week": (3600, 168)}
"""Maps each time range of a report to (seconds per data point, number of data points)."""
MAX_BUCKETS = {interval: 5 * points for interval, points in RANGES.values()}
"""The most buckets that are retained for each interval. Every restart or failover uses an extra bucket."""
MAX_QUEUES = 100
"""The maximum number of queues in a report."""
PAGE_BYTES = 2**16


class Bucket(msgspec.Struct, frozen=True, array_like=True):
    """The numbers of finished runs and the queue depths that one scheduler process saw in one period.

    The period begins at the Unix time `start`, and lasts `interval` seconds. `source` identifies the process.
    """

    interval: int
    start: int
    source: str
    revision: int = 0
    done: int = 0
    failed: int = 0
    depths: dict[str, int] = {}
    """The peak number of due runs in each queue that had any."""


class TrendPage(msgspec.Struct, frozen=True):
    """A page of changed buckets for another scheduler.

    `cursor` maps the sender's id to the number of the last change on this page.
    """

    buckets: list[Bucket]
    cursor: dict[str, int]


class Trends:
    """The time series of finished runs and queue depths that a scheduler knows, as `Bucket` objects.

    `source` is a unique id for this scheduler process. `now` is always a Unix time.
    """

    def __init__(self, source: str) -> None:
        self.last_change = 0
        self._source = source
        self._done = 0
        self._failed = 0
        self._buckets: dict[int, dict[tuple[int, str], tuple[int, Bucket]]] = {each: {} for each in MAX_BUCKETS}
        """For each interval, its buckets with the number of each one's last change, least recently changed first."""

    def on_run(self, phase: str) -> None:
        """Count an ended run towards the next sample, unless it was cancelled."""
        self._done += phase == DONE
        self._failed += phase == FAILED

    def sample(self, depths: Mapping[str, int] | None, now: float) -> None:
        """Record the queues' depths, and the runs since the last sample. Only the leader knows the depths."""
        if depths is None and not (self._done or self._failed):
            return
        for interval, buckets in self._buckets.items():
            start = int(now // interval) * interval
            _, old = buckets.get((start, self._source), (0, Bucket(interval, start, self._source)))
            peaks = {name: depth for name, depth in (depths or {}).items() if depth > old.depths.get(name, 0)}
            new = replace(old, done=old.done + self._done, failed=old.failed + self._failed, depths=old.depths | peaks)
            if new != old or not old.revision:
                self.merge([replace(new, revision=old.revision + 1)], now)
        self._done = self._failed = 0

    def merge(self, copies: Iterable[Bucket], now: float) -> None:
        """Store each bucket in `copies` that is new, or has a higher revision than the stored one.

        Buckets are dropped only when there are too many, never by age alone. So a jump of the clock erases nothing.
        """
        for bucket in copies:
            buckets = self._buckets.get(bucket.interval)
            key = bucket.start, bucket.source
            if buckets is None or (key in buckets and buckets[key][1].revision >= bucket.revision):
                continue
            self.last_change += 1
            buckets.pop(key, None)
            buckets[key] = self.last_change, bucket
            if len(buckets) > MAX_BUCKETS[bucket.interval]:
                del buckets[max(buckets, key=lambda each: (abs(each[0] - now), each))]

    def changes(self, after: int) -> Iterator[tuple[int, Bucket]]:
        """Yield (number of the last change, bucket) for each bucket that has changed since change number `after`."""
        for buckets in self._buckets.values():
            yield from takewhile(lambda each: each[0] > after, reversed(buckets.values()))

    def page(self, cursor: Mapping[str, int]) -> TrendPage:
        """Return the next buckets for another scheduler, given the cursor of its previous page."""
        found = []
        size = 0
        for number, bucket in sorted(self.changes(cursor.get(self._source, 0))):
            found.append(bucket)
            size += len(msgspec.json.encode(bucket))
            if size > PAGE_BYTES:
                return TrendPage(found, {self._source: number})
        return TrendPage(found, {self._source: self.last_change})

    def report(self, span: str, now: float) -> dict[str, Any]:
        """Return the series of a range, oldest point first. A point is None if no scheduler has recorded it."""
        interval, count = RANGES[span]
        start = (int(now // interval) - count + 1) * interval
        points: list[list[Bucket]] = [[] for _ in range(count)]
        peaks: dict[str, int] = {}
        for _, bucket in self._buckets[interval].values():
            if start <= bucket.start <= now:
                points[(bucket.start - start) // interval].append(bucket)
                for name, depth in bucket.depths.items():
                    peaks[name] = max(depth, peaks.get(name, 0))
        deepest = sorted(peaks, key=lambda name: (-peaks[name], name))[:MAX_QUEUES]
        return {
            "start": start,
            "interval": interval,
            "finished": [sum(each.done + each.failed for each in point) if point else None for point in points],
            "failed": [sum(each.failed for each in point) if point else None for point in points],
            "queues": {
                name: [max((each.depths.get(name, 0) for each in point), default=None) for point in points]
                for name in deepest
            },
            "omitted_queues": len(peaks) - len(deepest),
        }
