"""Sets up OpenTelemetry tracing in a node, and exports the spans of finished runs.

`dida.protocols.monitor.tracing` explains the spans' ids.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.logger import Logger

from dida import __version__
from dida.protocols.monitor.tracing import context_of, flush, hashed_id, new_provider, step_traceparent
from dida.protocols.wire.records import Step
from dida.scheduler.executions.run_view import Lineage, RunView

_log = Logger()


class _PresetIds:
    """An OpenTelemetry IdGenerator that returns the ids that were assigned to its `trace` and `span` attributes."""

    trace = span = 0

    def generate_trace_id(self) -> int:
        return self.trace

    def generate_span_id(self) -> int:
        return self.span

    def is_trace_id_random(self) -> bool:
        return False


def node_provider(node: str, reactor: Any, **options: Any) -> Any:
    """Return a node's TracerProvider, or None if tracing is off or misconfigured.

    An ImportError or a ValueError from the setup is only logged, so that it does not stop the node.
    """
    try:
        if provider := new_provider(node, **options):
            reactor.addSystemEventTrigger("after", "shutdown", flush, provider)
        return provider
    except ImportError:
        reason = "pip install '.[otel]' in DIDA's source directory"
    except ValueError as problem:
        reason = str(problem)
    reactor.callWhenRunning(_log.warn, "no traces are exported: {reason}", reason=reason)
    return None


def tracing(node: str, reactor: Any) -> Callable[[RunView], None] | None:
    """Return a function that exports the spans of a run that has ended; None if tracing is off."""
    provider = node_provider(node, reactor, id_generator=_PresetIds())
    return partial(_export, provider, provider.get_tracer("dida", __version__)) if provider else None


def _export(provider: Any, tracer: Any, run: RunView) -> None:
    from opentelemetry.trace import StatusCode, set_span_in_context

    lineage, ids = run.lineage or Lineage(run.id), provider.id_generator
    parent = run.traceparent
    if lineage.caller:
        parent = step_traceparent(provider, parent, lineage.root, lineage.caller)
    ids.trace, ids.span = hashed_id(16, lineage.root), hashed_id(8, run.id, run.began)
    clock = run.began or run.start
    start, end = clock if lineage.retried else run.start, clock + run.ms / 1000
    about: dict[str, Any] = {"dida.run": run.id, "dida.application": run.application}
    whole = tracer.start_span(run.application or "run", context_of(parent), attributes=about, start_time=_ns(start))

    failure, failed = run.shown_failure, run.failed_step
    steps = list(run.steps[: failed.position if failed else None])
    if failed:
        steps.append(Step(failed.operator, failed.worker, "", 0.0, attempt=failed.attempt))
    for position, step in enumerate(steps):
        if lineage.retried and 0 < step.start < start:
            continue  # exported when the run failed
        ids.span, clock = hashed_id(8, run.id, run.began, position), step.start or clock
        about = {"dida.worker": step.worker, "dida.attempt": step.attempt, "dida.position": position}
        span = tracer.start_span(step.operator, set_span_in_context(whole), attributes=about, start_time=_ns(clock))
        clock += step.ms / 1000
        if failure and failed and step is steps[-1]:
            clock = max(clock, end)
            span.set_status(StatusCode.ERROR, failure.reason)
            if failure.traceback:
                about = {"exception.message": failure.reason, "exception.stacktrace": failure.traceback}
                if failure.error:  # only durable runs have it
                    about["exception.type"], about["exception.message"] = failure.error
                span.add_event("exception", about, _ns(clock))
        span.end(_ns(clock))
    if failure:
        whole.set_status(StatusCode.ERROR, failure.reason)
    whole.end(_ns(max(clock, end)))


def _ns(seconds: float) -> int:
    return round(seconds * 1e9)
