"""Exported spans have the type of a sensitive run's error, and not its message."""

import pytest

import dida
from dida.services.node_setup import traces

sdk = pytest.importorskip("opentelemetry.sdk.trace")
export = pytest.importorskip("opentelemetry.sdk.trace.export")
in_memory = pytest.importorskip("opentelemetry.sdk.trace.export.in_memory_span_exporter")


@pytest.mark.parametrize("sensitive", [False, True])
def test_a_span_has_the_message_unless_the_run_is_sensitive(dida_client, sensitive):
    @dida.operator(sensitive=sensitive)
    def refuse(word: str) -> None:
        raise ValueError(word)

    run = dida_client.options(durable=True).submit(refuse, "hunter2")
    run.outcome()
    exporter = in_memory.InMemorySpanExporter()
    provider = sdk.TracerProvider(id_generator=traces._PresetIds(), shutdown_on_exit=False)
    provider.add_span_processor(export.SimpleSpanProcessor(exporter))
    traces._export(provider, provider.get_tracer("test"), dida_client.system.durable.executions.shown(run.id))
    spans = "".join(span.to_json() for span in exporter.get_finished_spans())
    assert "ValueError" in spans
    assert ("hunter2" in spans) != sensitive
