"""A step's timeout stands still while the leader is slow to accept a run that the step sends."""

import pytest
import pytest_twisted

from dida.protocols.wire.chains import Ended
from dida.worker.hosts import connection
from tests.worker.test_waiting_for_dida import durable, stage  # noqa: F401 - a fixture

OPERATOR = """
import time, dida
from dida.client.connecting import find_system
from dida.client.conversation import Conversation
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
    monkeypatch.setattr(connection, "MAX_BOUNDED_WAIT", 0.3)
    body = "with dida.functions.origin.sending.get()(): time.sleep(600)"
    stage.put(OPERATOR.format(options="isolation='process'", body=body))
    assert "did not return within 1.0 s" in (await stage.outcome(durable(stage))).reason
