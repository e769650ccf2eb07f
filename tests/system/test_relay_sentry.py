"""The outbox relay against Sentry's real SDK, which makes a span of every SQL statement."""

from contextlib import closing
from contextvars import copy_context
from threading import Event
from types import SimpleNamespace

import pytest

from dida.sql.relay_process import keep_relaying

pytestmark = pytest.mark.long


@pytest.mark.parametrize("sampling", [{"traces_sample_rate": 1.0}, {"traces_sampler": lambda context: 1.0}])
def test_a_relay_sends_no_spans_but_its_crash_can_be_reported(sampling):
    sentry = pytest.importorskip("sentry_sdk", reason="make parity installs Sentry's SDK")
    sent = []

    class InMemory(sentry.Transport):
        def capture_envelope(self, envelope):
            sent.extend(item.type for item in envelope.items)

    def query():
        with sentry.start_span(name="SELECT 1"):
            pass

    def run_round():
        query()
        raise InterruptedError

    def relay_and_query():
        with pytest.raises(InterruptedError) as crash:
            keep_relaying(SimpleNamespace(run_round=run_round), "shop", Event())
        client.flush()
        assert sent == []
        query()
        sentry.capture_exception(crash.value)

    client = sentry.Client("http://key@localhost/1", transport=InMemory, default_integrations=False, **sampling)
    with closing(client), sentry.isolation_scope() as scope:
        scope.set_client(client)
        copy_context().run(relay_and_query)
    assert {"span", "event"} <= set(sent)
