"""No queue holds up the run that sends a periodic task."""

import pytest

from dida.base.adapters import PERIODIC_SENDER
from dida.protocols.wire.chains import Execute, Permit
from dida.protocols.wire.durable import ChangeQueue, ChangeSchedule
from dida.scheduler.core.demand import has_waiting_work
from dida.scheduler.ledger.leading.problems import problems_of
from dida.scheduler.ledger.life import jobs
from tools.harness.leaders import LeadingScheduler
from tools.harness.specs import add_pool, list_code, offer

SENDER = PERIODIC_SENDER + "shop"


def list_operators(leader, *operators):
    for worker in ("w1", "w2"):
        list_code(leader.executions.catalog, worker, operators)
        add_pool(leader.executions.catalog, worker, 1, ["b"])


@pytest.fixture
def leader():
    """Each worker has four threads, and one process for `b`."""
    leader = LeadingScheduler()
    list_operators(leader, "a", "b", SENDER)
    return leader


def add_entry(leader, name="entry"):
    leader.ledger.answer(ChangeSchedule("set", name, operators=(SENDER,), every=2.0, overlap="allow"))


def sendings(leader):
    return [each.request for each in leader.asked(Execute) if each.request.assignment.operator == SENDER]


def assert_three_times_are_sent(leader):
    add_entry(leader)
    for count in (1, 2, 3):
        leader.tick(2)
        assert len(sendings(leader)) == count


@pytest.mark.parametrize("operator", ["a", "b"])
@pytest.mark.parametrize(
    "change",
    [
        ChangeQueue("set", "default"),
        ChangeQueue("set", "default", concurrency=1),
        ChangeQueue("set", "default", concurrency=1, fair=True),
        ChangeQueue("set", "default", rate=0.001),
        ChangeQueue("set", "default", on="gpu"),
        ChangeQueue("pause", "default"),
    ],
    ids=["backlog", "concurrency", "fair", "rate", "label", "pause"],
)
def test_it_is_sent_whatever_holds_up_the_default_queue(leader, change, operator):
    leader.ledger.answer(change)
    backlog = [leader.submit(operator, priority=1_000_000) for _ in range(10)]
    assert_three_times_are_sent(leader)
    assert backlog[-1].phase == "queued"


def test_it_is_sent_while_every_worker_is_reserved(leader):
    for worker in ("w1", "w2"):
        offer(leader.executions.catalog, worker, queues=["checkout"])
    assert_three_times_are_sent(leader)
    assert problems_of(leader.ledger, ()) == []


def test_it_is_sent_while_the_most_runs_of_all_queues_are_running(leader, monkeypatch):
    monkeypatch.setattr(jobs, "MAX_RUNNING", 1)
    leader.submit("a")
    assert_three_times_are_sent(leader)


def test_it_uses_up_neither_a_slot_nor_the_rate(leader):
    leader.ledger.answer(ChangeQueue("set", "default", concurrency=1, rate=0.001))
    add_entry(leader)
    leader.tick(4)
    (sending,) = sendings(leader)
    assert leader.submit("a").phase == "running"
    assert float(leader.ledger.answer(Permit(sending.durable_step.run)).words[0]) == 0


def test_a_flood_of_sendings_is_bounded_and_holds_up_no_other_run(leader):
    for number in range(60):
        add_entry(leader, f"entry{number}")
    leader.tick(2)
    assert len(sendings(leader)) == 50
    assert leader.submit("a").phase == "running"
    leader.end(leader.reply(next(each for each in leader.asked(Execute))))
    assert len(sendings(leader)) == 51


@pytest.mark.parametrize("cause", ["no worker", "no operator", "no answer"])
def test_a_stuck_sending_is_a_problem_even_in_a_paused_queue(leader, cause):
    leader.ledger.answer(ChangeQueue("pause", "default"))
    if cause == "no worker":
        leader.workers.reachable.clear()
    elif cause == "no operator":
        list_operators(leader, "a")
    add_entry(leader)
    leader.tick(2)
    assert has_waiting_work(leader.executions, leader.ledger, ())
    assert not [each for each in problems_of(leader.ledger, ()) if "periodic" in each]
    for _ in range(16):
        leader.tick(2)
    assert [each for each in problems_of(leader.ledger, ()) if each.startswith("the periodic task entry is ")]
