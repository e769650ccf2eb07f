"""A step's outcome must not overtake the items that it has emitted."""

from contextlib import closing
from math import inf

import pytest_twisted
from msgspec.structs import replace
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from dida.protocols.wire.chains import DurableStep
from dida.protocols.wire.live import Emit
from dida.protocols.wire.messages import Ok, vocabulary
from dida.worker.core import outbox
from dida.worker.server import live
from tests.support.fakes import the_reactor, until
from tests.worker.support.node import Listener, Stage

OPERATOR = """
import dida

@dida.operator
def talk(ctx) -> None:
    ctx.emit("last")
"""


class Leader(Listener):
    vocabulary = Listener.vocabulary | vocabulary(Emit)

    def __init__(self):
        super().__init__()
        self.unstored = []

    def cmd_emit(self, request):
        self.unstored.append(Deferred())
        return self.unstored[-1]


@pytest_twisted.ensureDeferred
async def test_an_outcome_is_reported_only_after_the_last_item_is_stored(tmp_path, monkeypatch):
    monkeypatch.setattr(live, "BATCH_SECONDS", 0.0)  # its timer would outlast the test
    monkeypatch.setattr(outbox, "BYTES_PER_SECOND", inf)  # so would the pause before it
    leader = Leader()
    with closing(Stage(tmp_path, told=leader)) as stage:
        stage.put(OPERATOR)
        await stage.send(replace(stage.request("talk@w1", input=""), durable_step=DurableStep("r1", term=1)))
        await until(lambda: leader.unstored or leader.outcomes)
        await deferLater(the_reactor(), 0.1)  # time for a report that comes too early
        assert not leader.outcomes
        leader.unstored[0].callback(Ok())
        await until(lambda: leader.outcomes)
        assert leader.ended
