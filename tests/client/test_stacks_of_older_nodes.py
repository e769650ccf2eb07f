"""A node that does not know stacks is named as too old."""

from types import SimpleNamespace

import pytest
import pytest_twisted
from twisted.internet.defer import succeed

from dida.client.requests.stacks import read_stacks
from dida.errors import UNKNOWN_VERB, BadRequest, DidaError
from dida.protocols.wire.messages import Error
from dida.scheduler.server.control import RemoteControl


class OlderWorkers:
    there = reachable = frozenset({"w1", "w2"})

    def __getitem__(self, id):
        return SimpleNamespace(link=self)

    def ask(self, request, seconds):
        return succeed(Error(UNKNOWN_VERB, ("own-stack",)))


@pytest_twisted.ensureDeferred
async def test_only_the_older_worker_that_has_the_run_is_named():
    run = SimpleNamespace(id="r1", state="going on", durable=None, current=SimpleNamespace(worker="w1", operator="a"))
    (entry,) = (await RemoteControl(OlderWorkers(), None, None).stacks(run)).object["stacks"]
    assert entry["worker"] == "w1" and "too old for stacks: upgrade it" in entry["problem"]


def test_an_older_scheduler_is_named():
    def ask_leader(request, slow):
        raise DidaError(UNKNOWN_VERB, "stack")

    with pytest.raises(BadRequest, match="too old to show stacks"):
        next(read_stacks(SimpleNamespace(ask_leader=ask_leader), "r1"))
