"""A trace of each run for OpenTelemetry, made from the run's record when it has ended.

It is sent where OTEL_EXPORTER_OTLP_ENDPOINT says, by a thread of the library, which drops what it can't send in time.
Without that variable nothing is imported.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger

from dida import __version__
from dida.chains.run_record import RunRecord

VARIABLES = ("OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")
FLUSH = 1000
"""The longest time that the end of a node waits for the last traces, in milliseconds."""

_log = Logger()


def tracing(node: str, reactor: Any) -> Callable[[RunRecord], None] | None:
    """Return what sends the trace of a run that has ended; None if no collector is named, or its extra is missing."""
    where = next((os.environ[name] for name in VARIABLES if os.environ.get(name)), "")
    if not where:
        return None
    try:
        from opentelemetry import trace
        from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
        from opentelemetry.sdk.resources import Resource
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import BatchSpanProcessor
        from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
    except ImportError:
        _log.warn("no traces go to {where}: pip install '.[otel]' in DIDA's source directory", where=where)
        return None
    resource = Resource.create({"service.name": "dida", "service.instance.id": node})
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    tracer = provider.get_tracer("dida", __version__)
    client = TraceContextTextMapPropagator()
    reactor.addSystemEventTrigger(
        "during", "shutdown", lambda: deferToThreadPool(reactor, reactor.getThreadPool(), provider.force_flush, FLUSH)
    )

    def send(run: RunRecord) -> None:
        begin = round(run.start * 1e9)
        names = {"dida.run": run.id, "dida.application": run.application}
        parent = client.extract({"traceparent": run.traceparent}) if run.traceparent else None
        whole = tracer.start_span(run.application or "run", parent, attributes=names, start_time=begin)
        for step in run.steps:
            about: dict[str, str | int] = {"dida.worker": step.worker, "dida.attempt": step.attempt}
            start = round(step.start * 1e9)
            span = tracer.start_span(
                step.operator, trace.set_span_in_context(whole), attributes=about, start_time=start
            )
            span.end(start + round(step.ms * 1e6))
        if run.reason:
            whole.set_status(trace.Status(trace.StatusCode.ERROR, run.reason))
        whole.end(begin + round(run.ms * 1e6))

    return send
