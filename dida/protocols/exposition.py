"""Metrics as Prometheus reads them.

The library that writes them is imported at the first scrape, as most nodes have none.
"""

from __future__ import annotations

import platform
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from typing import TYPE_CHECKING, Any

from twisted.internet.task import LoopingCall

from dida import __version__
from dida.metrics import Durations, Metric, gauge
from dida.protocols import tls

if TYPE_CHECKING:
    from prometheus_client.core import Metric as Family

TEXT = "text/plain; version=0.0.4; charset=utf-8"
LOOK = 0.1
"""Seconds between two looks at how late the reactor is."""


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
    """Return metrics in Prometheus' text format, with those of the process."""
    from prometheus_client import CollectorRegistry, generate_latest

    class Collector:
        def collect(self) -> Iterator[Family]:
            yield from _families(metrics)
            yield from _families([_BUILD])

    registry = CollectorRegistry(auto_describe=False)
    registry.register(Collector())
    return generate_latest(registry) + generate_latest(_process())


_BUILD = Metric("build_info", "Running version.", [({"version": __version__, "python": platform.python_version()}, 1)])


class Exposition:
    """The metrics of a process: what `read` returns, and how late the reactor is.

    As long as one turn of the reactor may take, a request may wait.
    """

    def __init__(self, reactor: Any, read: Callable[[], Iterable[Metric]]) -> None:
        self._reactor = reactor
        self._read = read
        self._late = Durations()
        self._due = 0.0
        self._calls = LoopingCall(self._look)
        self._calls.clock = reactor

    def start(self) -> None:
        """Begin to measure, if it has not begun."""
        if self._calls.running:
            return
        self._due = self._reactor.seconds()
        self._calls.start(LOOK)

    def stop(self) -> None:
        """Measure no more."""
        if self._calls.running:
            self._calls.stop()

    def _look(self) -> None:
        now = self._reactor.seconds()
        self._late.add(max(0.0, now - self._due))
        self._due = now + LOOK

    def text(self) -> bytes:
        """Return the metrics in Prometheus' text format."""
        late = Metric("reactor_turn_seconds", "Event loop lag.", [({}, self._late)])
        metrics = [*self._read(), late]
        if (mine := tls.mine()) is not None:
            about = "When the node's certificate expires."
            metrics.append(gauge("certificate_expiry_timestamp_seconds", about, mine.ends.timestamp()))
        return _exposed(metrics)
