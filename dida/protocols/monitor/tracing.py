"""OpenTelemetry in clients, workers and schedulers. The library is imported only where it is configured or in use.

The scheduler exports a run's spans after the run has ended. Their ids are hashes of names, so a worker can compute
its step's span beforehand and make it the parent of the operator's own spans.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from threading import Lock, Thread
from typing import Any

ENDPOINTS = ("OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")
FLUSH_TIMEOUT = 0.5
"""Seconds that a process waits for the collector before it exits."""

_installing = Lock()


def _setting(*variables: str) -> str:
    return next(filter(None, (os.environ.get(name, "").strip().lower() for name in variables)), "")


def new_provider(node: str = "", **options: Any) -> Any:
    """Return a TracerProvider as the standard variables describe it; None if tracing is off.

    Raises ImportError without the SDK, and ValueError for an invalid setting.
    """
    exporters = _setting("OTEL_TRACES_EXPORTER") or ("otlp" if _setting(*ENDPOINTS) else "none")
    if exporters == "none" or _setting("OTEL_SDK_DISABLED") == "true":
        return None
    from opentelemetry.sdk.resources import OTELResourceDetector, Resource
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor

    defaults = Resource.create({"service.name": "dida"} | ({"service.instance.id": node} if node else {}))
    resource = defaults.merge(OTELResourceDetector().detect())
    provider = TracerProvider(resource=resource, shutdown_on_exit=False, **options)
    for name in exporters.split(","):
        provider.add_span_processor(BatchSpanProcessor(_exporter(name.strip())))
    return provider


def _exporter(name: str) -> Any:
    from importlib.metadata import entry_points

    if name == "otlp":
        protocol = _setting("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL") or "http/protobuf"
        if protocol not in ("http/protobuf", "grpc"):
            raise ValueError(f"OTLP protocol {protocol!r} is not supported: use http/protobuf or grpc")
        name = f"otlp_proto_{protocol.removesuffix('/protobuf')}"
    for entry in entry_points(group="opentelemetry_traces_exporter", name=name):
        return entry.load()()
    raise ValueError(f"there is no exporter {name!r}: install its package, or change OTEL_TRACES_EXPORTER")


def flush(provider: Any = None) -> None:
    """Export the pending spans of a provider, by default the global one, waiting for at most `FLUSH_TIMEOUT`.

    It uses a thread, because the SDK ignores its own flush timeout.
    """
    if provider is None and (trace := sys.modules.get("opentelemetry.trace")):
        provider = trace.get_tracer_provider()
    if hasattr(provider, "force_flush"):
        with suppress(RuntimeError):  # no thread is left
            thread = Thread(target=provider.force_flush, daemon=True)
            thread.start()
            thread.join(FLUSH_TIMEOUT)


def current_traceparent() -> str:
    """Return the `traceparent` of the caller's active span; empty if there is none."""
    if "opentelemetry.trace" not in sys.modules:
        return ""
    from opentelemetry.propagate import inject

    headers: dict[str, str] = {}
    inject(headers)
    return headers.get("traceparent", "")


def context_of(traceparent: str) -> Any:
    """Return an OpenTelemetry context whose active span is the one that `traceparent` identifies."""
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

    return TraceContextTextMapPropagator().extract({"traceparent": traceparent})


@cache
def _default_provider() -> Any:
    with suppress(ImportError, ValueError):  # the worker has logged it
        return new_provider()
    return None


def activate(traceparent: str, provider: Callable[[], Any] = _default_provider) -> None:
    """Make the span that `traceparent` identifies the active span of the current context.

    This does nothing unless OpenTelemetry has been imported. If there is no global tracer provider yet, it installs the
    result of `provider`. That is done this late because the user's code may install its own provider on import.
    """
    if not traceparent or "opentelemetry.trace" not in sys.modules:
        return
    from opentelemetry import context, trace

    with _installing:
        if isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider) and (ours := provider()):
            trace.set_tracer_provider(ours)
    context.attach(context_of(traceparent))


def hashed_id(size: int, *names: object) -> int:
    """Return a trace or span id of `size` bytes, hashed from `names` so that every process computes the same one."""
    from hashlib import blake2b

    return int.from_bytes(blake2b(repr(names).encode(), digest_size=size).digest())


def step_traceparent(provider: Any, client: str, root: str, step: tuple[str, float, int]) -> str:
    """Return the `traceparent` of a step's span.

    - `client` is the `traceparent` of the client that submitted the run, if any.
    - `root` is the id of the outermost run.
    - `step` is (run id, time, step position). The time is when a durable run left its queue, and tells retries apart.
    """
    from opentelemetry.trace import get_current_span

    context = context_of(client)
    trace_id = get_current_span(context).get_span_context().trace_id or hashed_id(16, root)
    sampled = provider.sampler.should_sample(context, trace_id, "run").decision.is_sampled()
    return f"00-{trace_id:032x}-{hashed_id(8, *step):016x}-{sampled:02x}"
