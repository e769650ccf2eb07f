"""Formats a node's metrics for Prometheus, and measures the lag of its event loop.

`prometheus_client` is imported at the first scrape, since most nodes are never scraped.
"""

from __future__ import annotations

import platform
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import TYPE_CHECKING, Any

from twisted.internet.interfaces import IDelayedCall

from dida import __version__
from dida.base.metrics import Durations, Metric, gauge
from dida.process.clock import cpu_time, until_multiple
from dida.protocols.connections import tls

if TYPE_CHECKING:
    from prometheus_client.core import Metric as Family

TEXT = "text/plain; version=0.0.4; charset=utf-8"
BUSY_LAG_CHECK_SECONDS = 0.1
"""The seconds between two measurements of the event loop's lag while the process is busy."""
IDLE_LAG_CHECK_SECONDS = 1.0
"""The seconds between two measurements of the event loop's lag while the process is idle."""
IDLE_CPU_SHARE = 0.03
"""The share of one core below which a process counts as idle."""


def _families(metrics: Iterable[Metric]) -> Iterator[Family]:
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

    for metric in metrics:
        name = f"dida_{metric.name}"
        values = list(metric.values)
        labels = list(values[0][0]) if values else []
        if values and isinstance(values[0][1], Durations):
            histogram = HistogramMetricFamily(name, metric.about, labels=labels)
            for given, durations in values:
                assert isinstance(durations, Durations)
                buckets, below = [], 0
                for bound, count in zip((*map(str, durations.bounds), "+Inf"), durations.counts, strict=True):
                    below += count
                    buckets.append((bound, below))
                histogram.add_metric([given[label] for label in labels], buckets, durations.total)
            yield histogram
            continue
        family = (CounterMetricFamily if metric.counter else GaugeMetricFamily)(name, metric.about, labels=labels)
        for given, value in values:
            assert not isinstance(value, Durations)
            family.add_metric([given[label] for label in labels], value)
        yield family


@cache
def _process() -> Any:
    from prometheus_client import CollectorRegistry, ProcessCollector

    registry = CollectorRegistry(auto_describe=True)
    ProcessCollector(registry=registry)
    return registry


def _exposed(metrics: Iterable[Metric]) -> bytes:
    """Return metrics in Prometheus' text format."""
    from prometheus_client import CollectorRegistry, generate_latest

    class Collector:
        def collect(self) -> Iterator[Family]:
            yield from _families(metrics)

    registry = CollectorRegistry(auto_describe=False)
    registry.register(Collector())
    return generate_latest(registry)


_BUILD = Metric("build_info", "Running version.", [({"version": __version__, "python": platform.python_version()}, 1)])


class Exposition:
    """Exposes the metrics of a process: those that `read` returns, and the lag of the event loop.

    The lag shows how long a request may have to wait before it is served.
    """

    def __init__(self, reactor: Any, read: Callable[[], Iterable[Metric]]) -> None:
        self._reactor = reactor
        self._read = read
        self._late = Durations()
        self._texts: dict[str, tuple[Metric, bytes]] = {}
        """The latest object and text of each metric that `is_reused`."""
        self._due = 0.0
        self._looked = 0.0
        self._cpu_time = 0.0
        self._timer: IDelayedCall | None = None

    def start(self) -> None:
        """Start measuring the event loop's lag, unless that has started already."""
        if self._timer is None:
            self._due = self._looked = self._reactor.seconds()
            self._look()

    def stop(self) -> None:
        """Stop measuring the event loop's lag."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _look(self) -> None:
        now, used = self._reactor.seconds(), cpu_time()
        lag = max(0.0, now - self._due)
        self._late.add(lag)
        is_busy = lag > BUSY_LAG_CHECK_SECONDS or used - self._cpu_time > IDLE_CPU_SHARE * (now - self._looked)
        delay = BUSY_LAG_CHECK_SECONDS if is_busy else until_multiple(IDLE_LAG_CHECK_SECONDS, now)
        self._looked, self._cpu_time = now, used
        self._due = now + delay
        self._timer = self._reactor.callLater(delay, self._look)

    def text(self) -> bytes:
        """Return the metrics in Prometheus' text format."""
        from prometheus_client import generate_latest

        late = Metric("reactor_turn_seconds", "Event loop lag.", [({}, self._late)])
        metrics = [*self._read(), late]
        if (mine := tls.mine()) is not None:
            about = "When the node's certificate expires."
            metrics.append(gauge("certificate_expiry_timestamp_seconds", about, mine.ends.timestamp()))
        fresh = _exposed([*(each for each in metrics if not each.is_reused), _BUILD])
        reused = (self._cached_text(each) for each in metrics if each.is_reused)
        return b"".join([fresh, *reused, generate_latest(_process())])

    def _cached_text(self, metric: Metric) -> bytes:
        known = self._texts.get(metric.name)
        if known is None or known[0] is not metric:
            known = self._texts[metric.name] = metric, _exposed([metric])
        return known[1]
