"""What a reserved worker accepts, and what a worker offers to a scheduler before format 6."""

import pytest
import pytest_twisted
from msgspec.structs import fields, replace
from twisted.internet.task import Clock
from twisted.logger import capturedLogs

from dida.base.adapters import PERIODIC_SENDER
from dida.errors import BadRequest, Unavailable
from dida.protocols.wire.chains import Ended, Parent
from dida.protocols.wire.declarations import Declaration
from dida.protocols.wire.deployments import Inspect
from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.flows import SEMANTICS, Turn
from dida.protocols.wire.live import LEDGER_FORMAT, SHARING_FORMAT
from dida.protocols.wire.messages import Error, Ok
from dida.protocols.wire.runs import CallInfo, ListOperators
from dida.worker.core.reservation import Reservation
from dida.worker.server.older_schedulers import PRESENCE_SECONDS, OlderSchedulers
from tests.worker.test_node import stage

__all__ = ["stage"]

OLDER = ListOperators(semantics=SEMANTICS)
CURRENT = ListOperators(semantics=SEMANTICS, format=SHARING_FORMAT)
REFUSED = Error("unavailable", ("w2 is reserved for checkout: try another worker",))
OPERATORS = """
import dida

@dida.operator(rate="5/s")
def limited() -> None: ...

@dida.operator
def free() -> None: ...
"""


def turn_in(queue):
    return Turn(**{each.name: "" for each in fields(Turn) if each.required}, queue=queue)


@pytest_twisted.ensureDeferred
async def test_it_takes_only_steps_of_its_queues_and_bookkeeping(stage):
    stage.operator("return 'out'")
    stage.start("w2", queues=["checkout"])

    def step(queue, **more):
        return replace(stage.request("Op@w2"), parent=Parent("r1", term=1, queue=queue), **more)

    for request in (stage.request("Op@w2"), step("reports"), step("")):
        assert await stage.ask("w2", request) == REFUSED
    for request in (step("checkout"), step("reports", call=CallInfo(ending=("cancelled", "")))):
        assert await stage.ask("w2", request) == Ok()


@pytest_twisted.ensureDeferred
async def test_a_plain_run_that_is_handed_to_it_goes_elsewhere(stage):
    stage.operator("return 'out'")
    reserved = stage.start("w2", queues=["checkout"])
    assert isinstance(await stage.outcome(stage.request("Op@w1", "Op@w2")), Ended)
    assert reserved.counts["executed"] == 0


def test_it_sends_periodic_tasks(stage):
    request = stage.request("Op@w2").with_step(operator=f"{PERIODIC_SENDER}shop")
    assert not Reservation(("checkout",)).refusal_of_step(request)


def test_it_takes_no_turn_of_another_queue(stage):
    with pytest.raises(Unavailable, match="reserved for checkout"):
        stage.start("w2", queues=["checkout"]).cmd_turn(turn_in("reports"))
    for queue, is_kept in (("checkout", True), ("reports", False)):
        request = replace(stage.request("Op@w2"), parent=Parent("r1", term=1, turn=turn_in(queue)))
        assert bool(Reservation(("checkout",)).without_foreign_turn(request).parent.turn) == is_kept


@pytest_twisted.ensureDeferred
async def test_it_offers_nothing_to_an_older_scheduler(stage):
    stage.put(OPERATORS)
    worker = stage.start("w2", queues=["checkout"])
    assert (await worker.cmd_operators(CURRENT)).object["queues"] == ("checkout",)
    assert (await worker.cmd_operators(OLDER)).object == {"operators": {}, "threads": 0, "format": LEDGER_FORMAT}


@pytest_twisted.ensureDeferred
async def test_an_older_scheduler_gets_no_operator_with_a_rate(stage, monkeypatch):
    async def inspect(request):
        return Ok((), {"rates": {"limited": 5.0}})

    stage.put(OPERATORS)
    worker, deployment = stage.workers["w1"], Inspect("0" * 12, "localhost:1")
    monkeypatch.setattr(worker.bundles, "inspect", inspect)
    for request in (CURRENT, ListOperators()):
        assert (await worker.cmd_operators(request)).object["rates"] == {"limited": 5}
    assert isinstance(await worker.cmd_inspect(deployment), Ok)
    found = (await worker.cmd_operators(OLDER)).object
    assert "free" in found["operators"]
    assert "limited" not in found["operators"]
    assert "rate needs a newer release" in found["unable"]["limited"]
    with pytest.raises(BadRequest, match="the rate of limited needs a newer release"):
        await worker.cmd_inspect(deployment)


def test_what_an_older_scheduler_ignores_is_logged_once():
    clock, queues = Clock(), (ChangeQueue("set", "sync", fair=True), ChangeQueue("set", "mail", fair=False))
    older = OlderSchedulers(clock.seconds, True, Declaration(queues))
    with capturedLogs() as events:
        assert [older.on_request(each) for each in (CURRENT, OLDER, OLDER)] == [False, True, True]
    assert [event["text"].partition(":")[0] for event in events] == [
        "the queue sync is declared, but not fully applied",
        "an older scheduler gets no operators",
    ]
    clock.advance(PRESENCE_SECONDS)
    assert not older.are_present
