"""A step's timeout stands still while the leader is slow to accept a run that the step sends."""

import os
from contextlib import nullcontext
from contextvars import copy_context
from unittest.mock import Mock

import pytest
import pytest_twisted

from dida.client.connections.sync_driver import Driver
from dida.client.requests.conversation import Conversation
from dida.client.requests.restarts import find_system
from dida.errors import DidaError, TimedOut
from dida.functions.origin import sending
from dida.protocols.security.client import Access
from dida.protocols.wire.chains import Ended
from dida.protocols.wire.messages import Ok
from dida.worker.hosts import connection
from dida.worker.runner.sends import Sends
from tests.worker.support.waiting_for_dida import durable, stage  # noqa: F401 - a fixture

OPERATOR = """
import time, dida
from dida.client.requests.restarts import find_system
from dida.client.requests.conversation import Conversation
from dida.client.sync import Client, Driver
from dida.protocols.security.client import Access
from dida.protocols.wire.messages import Ok

class SlowLeader(Driver):
    async def ask(self, step):
        time.sleep(1.5)
        return Ok(("r2",), {{"schedulers": [{{"id": "sc1", "url": "leader:1"}}]}})

talk = Conversation(["leader:1"], "session", time.monotonic)
talk.nodes.schedulers = list(talk.nodes.urls)
client = Client(talk, drive=SlowLeader(talk.nodes.urls, Access()))

@dida.operator(timeout=1, {options})
def op() -> None:
    {body}
"""
SUBMIT = "client.submit('other')"


@pytest.mark.parametrize(
    ("options", "body"),
    [
        ("", SUBMIT),
        ("", "client._drive(find_system(talk))"),
        pytest.param("isolation='process'", SUBMIT, marks=pytest.mark.system),
    ],
)
@pytest_twisted.ensureDeferred
async def test_a_slow_send_is_not_the_steps_time(stage, options, body):  # noqa: F811
    stage.put(OPERATOR.format(options=options, body=body))
    assert isinstance(ended := await stage.outcome(durable(stage)), Ended), ended


@pytest.mark.parametrize("body", [f"{SUBMIT}; time.sleep(1.2)", "client.call('other')"])
@pytest_twisted.ensureDeferred
async def test_what_follows_a_send_is_the_steps_time(stage, body):  # noqa: F811
    stage.put(OPERATOR.format(options="", body=body))
    assert "did not return within 1.0 s" in (await stage.outcome(durable(stage))).reason


@pytest.mark.system
@pytest_twisted.ensureDeferred
async def test_an_isolated_step_cannot_stop_its_clock_for_ever(stage, monkeypatch):  # noqa: F811
    monkeypatch.setattr(connection, "MAX_UNTRUSTED_WAIT_SECONDS", 0.3)
    body = "with dida.functions.origin.sending.get()(): time.sleep(600)"
    stage.put(OPERATOR.format(options="isolation='process'", body=body))
    assert "did not return within 1.0 s" in (await stage.outcome(durable(stage))).reason


def _send_after_outage(send, **options):
    """Make a call on a fake clock, with a leader that is silent for the first minute."""
    now = 0.0
    talk = Conversation(["leader:1"], "session", lambda: now, **options)

    class SilentLeader(Driver):
        async def pause(self, seconds):
            nonlocal now
            now += seconds

        async def ask(self, step):
            if now < 60:
                await self.pause(step.timeout)
                raise TimedOut("no reply")
            return Ok(("r2",), {"schedulers": [{"id": "sc1", "url": "leader:1"}]})

    SilentLeader(talk.nodes.urls, Access())(send(talk))


@pytest.mark.parametrize("send", [find_system, lambda talk: talk.run("", ["other"], None, "", None)])
@pytest.mark.parametrize(
    ("is_durable", "options", "waits"), [(True, {}, True), (True, {"deadline": 10.0}, False), (False, {}, False)]
)
def test_a_durable_steps_client_outlasts_an_outage_unless_it_has_a_deadline(send, is_durable, options, waits):
    context = copy_context()
    context.run(sending.set, Sends(1, Mock(), os.getpid(), is_durable).waiting)
    with nullcontext() if waits else pytest.raises(DidaError):
        context.run(_send_after_outage, send, **options)
