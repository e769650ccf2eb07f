"""Traces of runs, as an OTLP receiver gets them from the OpenTelemetry SDK."""

import asyncio
import socket

import pytest
import pytest_twisted
from opentelemetry.sdk.trace import TracerProvider

import dida
from dida.client.system_client import connect_system
from dida.protocols.monitor.tracing import new_provider, step_traceparent
from tests.support.traces import collecting
from tests.support.whole import Whole

pytestmark = pytest.mark.system
TRACER = TracerProvider(shutdown_on_exit=False).get_tracer("test")
CODE = """
import dida
from opentelemetry import trace

def work(text):
    with trace.get_tracer("mine").start_as_current_span("own"):
        return text

@dida.operator
def threaded(ctx, text: str) -> str:
    return work(text)

@dida.operator
async def looped(ctx, text: str) -> str:
    return work(text)

@dida.operator(isolation="process")
def isolated(ctx, text: str) -> str:
    return work(text)

class OnReactor(Writes):
    async def process_record(self, meta, input, previous_output):
        await self.storage.write("k", "v")
        return work(input)

@dida.flow
async def inner(flow, text: str) -> str:
    return await flow.call(threaded, text)

@dida.flow
async def outer(flow, text: str) -> str:
    return await flow.call(inner, text)
"""


@pytest.fixture(scope="module")
def collector():
    with collecting() as given:
        yield given


@pytest.fixture(scope="module")
def url(collector, tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", collector[0])
        patch.setenv("OTEL_BSP_SCHEDULE_DELAY", "50")
        whole = Whole(tmp_path_factory.mktemp("traces"), code=CODE)
    yield f"localhost:{whole.port}"
    whole.end()


def tree(collector, count):
    """Return the next spans by their paths from the root."""
    spans = {(span.trace_id, span.span_id): span for span in (collector[1].get(timeout=20) for _ in range(count))}

    def path(span):
        parent = spans.get((span.trace_id, span.parent_span_id))
        return f"{path(parent)}/{span.name}" if parent else span.name

    return {path(span): span for span in spans.values()}


def assert_below(span, caller):
    context = caller.get_span_context()
    assert (int.from_bytes(span.trace_id), int.from_bytes(span.parent_span_id)) == (context.trace_id, context.span_id)


@pytest.mark.parametrize("durable", [False, True])
def test_a_failed_step_and_its_retry_have_spans(url, collector, durable):
    with dida.connect(url) as d, TRACER.start_as_current_span("caller") as caller:
        run = d.options(durable=durable).run("0", ["Sleeps", "Fails"], application="shop")
        spans = tree(collector, 3)
        run.retry()
        again = tree(collector, 2)
    assert_below(spans["shop"], caller)
    assert "ValueError: 0" in spans["shop"].status.message == spans["shop/Fails"].status.message
    assert [event.name for event in spans["shop/Fails"].events] == ["exception"]
    assert (
        spans["shop"].start_time_unix_nano
        <= spans["shop/Sleeps"].end_time_unix_nano
        <= spans["shop"].end_time_unix_nano
    )
    assert again["shop/Fails"].span_id != spans["shop/Fails"].span_id


def test_an_operators_spans_are_below_its_step(url, collector):
    names = ["threaded", "looped", "isolated", "OnReactor"]
    with dida.connect(url) as d:
        d.run("a", names).result()
    assert {f"run/{name}/own" for name in names} < set(tree(collector, 9))


def test_a_flows_children_are_below_it(url, collector):
    with dida.connect(url) as d:
        d.run("a", ["outer"]).result()
    assert "run/outer/run/inner/run/threaded/own" in tree(collector, 7)


def test_map_and_asyncio_propagate_the_context(url, collector):
    async def run():
        async with await dida.aio.connect(url) as d:
            await d.run("0", ["Sleeps"])

    with dida.connect(url) as d, TRACER.start_as_current_span("caller") as caller:
        list(d.map(["0"], ["Sleeps"]))
        assert_below(tree(collector, 2)["run"], caller)
        asyncio.run(run())
        assert_below(tree(collector, 2)["run"], caller)


@pytest_twisted.ensureDeferred
async def test_the_twisted_client_propagates_the_context(url, collector):
    from twisted.internet import reactor

    d = await connect_system(reactor, url)
    with TRACER.start_as_current_span("caller") as caller:
        await d.run("0", ["Sleeps"])
    await d.close()
    assert_below(tree(collector, 2)["run"], caller)


def test_the_standard_variables(monkeypatch):
    def provider(**variables):
        with monkeypatch.context() as patch:
            for name, value in {"TRACES_EXPORTER": "console", **variables}.items():
                patch.setenv(f"OTEL_{name}", value)
            if made := new_provider("sc1"):
                made.shutdown()
            return made

    assert provider(SDK_DISABLED="TRUE") is provider(TRACES_EXPORTER="none") is None
    assert provider().resource.attributes["service.name"] == "dida"
    assert provider(SERVICE_NAME="shop").resource.attributes["service.name"] == "shop"
    assert provider(RESOURCE_ATTRIBUTES="service.name=shop").resource.attributes["service.name"] == "shop"
    assert step_traceparent(provider(TRACES_SAMPLER="always_off"), "", "r", ("r", 0.0, 0)).endswith("-00")
    assert step_traceparent(provider(), f"00-{'1' * 32}-{'2' * 16}-00", "r", ("r", 0.0, 0)).endswith("-00")
    with pytest.raises(ValueError, match="use http/protobuf or grpc"):
        provider(TRACES_EXPORTER="otlp", EXPORTER_OTLP_PROTOCOL="smoke")


def test_a_silent_collector_does_not_delay_shutdown(tmp_path, monkeypatch, request):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(60)
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"http://127.0.0.1:{silent.getsockname()[1]}")
        monkeypatch.setenv("OTEL_EXPORTER_OTLP_TIMEOUT", "3600")
        monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "3600000")
        whole = Whole(tmp_path, code=CODE)
        request.addfinalizer(whole.end)
        with dida.connect(f"localhost:{whole.port}") as d:
            d.run("a", ["threaded"]).result()
        for node in (whole.worker, whole.scheduler):
            node.ask_to_end()
            with silent.accept()[0]:  # it does try to send its last spans
                node.wait_end()
