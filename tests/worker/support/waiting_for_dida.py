"""A worker whose steps wait for a leader that is away."""

from contextlib import closing
from math import inf
from threading import Event

import pytest
from msgspec.structs import replace
from twisted.internet.task import deferLater

from dida.protocols.wire.chains import DurableStep, Ended, Execute
from dida.protocols.wire.live import Emit, Once
from dida.protocols.wire.messages import Error, Ok, vocabulary
from dida.protocols.wire.records import Assignment, Meta
from dida.worker.core import outbox
from dida.worker.server import live
from tests.support.fakes import the_reactor, until
from tests.worker.support.node import Listener, Stage

reactor = the_reactor()
AWAY = Error("unavailable", ("it is away",))
OUTAGE = 1.5
"""Longer than the steps' timeouts, their runs' default deadlines and the deadline of a storage call."""


def request_of(left=60.0, flexible=True, **fields):
    chain = (Assignment("a", 0, "w1", "host", 1),)
    fields = {"durable_step": DurableStep("r1", 1)} | fields
    return Execute(
        meta=Meta("r1", "host:2"), input="", next=0, size=1, chain=chain, left=left, flexible=flexible, **fields
    )


class Leader(Listener):
    vocabulary = Listener.vocabulary | vocabulary(Emit, Once)
    refusal = None
    refused = 0

    def cmd_emit(self, request):
        self.refused += self.refusal is not None
        return self.refusal or Ok()

    def cmd_once(self, request):
        self.refused += self.refusal is not None
        return self.refusal or Ok((), {"value": request.value})


@pytest.fixture
def stage(tmp_path, monkeypatch):
    monkeypatch.setattr(live, "BATCH_SECONDS", 0.0)  # its timer would outlast the test
    monkeypatch.setattr(outbox, "BYTES_PER_SECOND", inf)  # so would the pause before it
    with closing(Stage(tmp_path, storage=2, told=Leader())) as made:
        made.start("w1").storage_client.deadline = 0.3
        yield made


def put(stage, options="", body="ctx.storage.write('k', 'v')", is_async=False):
    stage.put(
        f"import asyncio, dida\n@dida.operator({options})\n{'async ' * is_async}def op(ctx) -> None:\n"
        f"    with open({str(stage.folder / 'bodies')!r}, 'a') as file: file.write('x')\n    {body}\n"
    )


def durable(stage, left=1.0, flexible=True, **fields):
    request = stage.request("op@w1", input="", left=left)
    return replace(request, durable_step=DurableStep("r1", term=1), flexible=flexible, **fields)


def refuse(stage, kind, is_over=lambda: False):
    """Let the storage refuse requests of that kind. Return the list of them."""
    refused = []
    for node in stage.storage.nodes:
        method = f"cmd_{kind.__name__.lower()}"
        usual = getattr(node, method)
        setattr(node, method, lambda it, usual=usual: usual(it) if is_over() else refused.append(it) or AWAY)
    return refused


async def outlast(stage, request, kind):
    """Run a step through an outage. Return its outcome and the refused requests."""
    over = Event()
    refused = refuse(stage, kind, over.is_set)
    await stage.send(request)
    await until(lambda: refused or stage.told.outcomes)
    await deferLater(reactor, OUTAGE)
    assert not stage.told.outcomes
    over.set()
    await until(lambda: stage.told.outcomes)
    assert isinstance(ended := stage.told.outcomes[0], Ended), ended
    assert (stage.folder / "bodies").read_text() == "x"
    return refused
