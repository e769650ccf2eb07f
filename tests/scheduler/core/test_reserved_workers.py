"""A worker that is reserved for some queues takes their runs, and nothing else."""

import pytest

from dida.errors import Unavailable
from dida.protocols.wire.chains import Adopt, Execute
from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.flows import Turn
from dida.protocols.wire.runs import CallInfo, Cancel, Run
from dida.scheduler.executions import placement
from dida.scheduler.ledger.leading.problems import problems_of
from tools.harness.leaders import LeadingScheduler
from tools.harness.specs import add_pool, offer


@pytest.fixture
def leader():
    """Each worker has four threads and one process. `b` needs a process, and w2 is reserved for `checkout`."""
    leader = LeadingScheduler()
    offer(leader.executions.catalog, "w2", queues=["checkout"])
    for worker in ("w1", "w2"):
        add_pool(leader.executions.catalog, worker, 1, ["b"])
    leader.ledger.answer(ChangeQueue("set", "checkout"))
    return leader


def workers_of(leader, kind=Execute):
    return [each.worker for each in leader.asked(kind)]


def test_an_urgent_run_starts_while_slow_ones_fill_the_other_workers(leader):
    reports = [leader.submit("b") for _ in range(3)]
    leader.submit("b", queue="checkout")
    assert [job.phase for job in reports] == ["running", "queued", "queued"]
    assert workers_of(leader) == ["w1", "w2"]
    assert [each.request.durable_step.queue for each in leader.asked(Execute)] == ["default", "checkout"]


def test_it_adds_room_to_its_own_queue_only(leader):
    for queue in ("default", "checkout"):
        for _ in range(10):
            leader.submit("a", queue=queue)
    backlogs = leader.ledger.jobs.backlogs
    assert (len(backlogs["default"].running), len(backlogs["checkout"].running)) == (4, 8)
    assert workers_of(leader)[:4] == ["w1"] * 4


def test_other_workers_go_on_serving_its_queue(leader):
    for _ in range(2):
        leader.submit("b", queue="checkout")
    assert sorted(workers_of(leader)) == ["w1", "w2"]


def test_it_gets_no_flow_of_another_queue(leader):
    for _ in range(4):
        leader.submit("main")
    assert {(each.worker, each.request.queue) for each in leader.asked(Turn)} == {("w1", "default")}


@pytest.mark.parametrize("durable", [False, True])
def test_it_does_not_inherit_the_step_of_a_lost_worker(leader, durable):
    for _ in range(3):
        leader.start(leader.machine.submit(Run("in", ("a", "a"), durable=durable)))
        leader.reply(leader.asked(Execute)[-1])
    assert {step.worker for each in leader.asked(Execute) for step in each.request.chain} == {"w1"}
    del leader.workers.reachable["w1"]
    leader.workers.lost_at["w1"] = leader.now()
    for _ in range(3):
        leader.tick(1.1)
    assert set(workers_of(leader)) == {"w1"}


def test_it_does_not_inherit_a_plain_run_that_a_new_scheduler_has_adopted(leader):
    leader.start(leader.machine.submit(Run("in", ("a",))))
    request = leader.reply(leader.asked(Execute)[-1])
    leader.restart()
    offer(leader.executions.catalog, "w2", queues=["checkout"])
    leader.report(Adopt(request=request))
    assert list(
        placement.eligible(leader.executions, leader.executions[request.meta.run], leader.workers.reachable)
    ) == ["w1"]


def test_its_flows_do_not_run_ahead_since_their_calls_are_in_the_default_queue(leader):
    for _ in range(4):
        leader.submit("main", queue="checkout")
    assert {(each.worker, bool(each.request.ahead)) for each in leader.asked(Turn)} == {("w1", True), ("w2", False)}


def test_runs_that_already_wait_for_a_process_get_one_when_a_worker_is_reserved_for_them(leader):
    _, waiting = leader.submit("b"), leader.submit("b")
    offer(leader.executions.catalog, "w2", queues=["default"])
    leader.tick()
    assert waiting.phase == "running"


def test_a_plain_run_is_refused_while_every_worker_is_reserved(leader):
    del leader.workers.reachable["w1"]
    with pytest.raises(Unavailable, match="every worker is reserved"):
        leader.machine.submit(Run("in", ("a",)))


@pytest.mark.parametrize("operator", ["a", "b", "main"])
def test_a_queue_that_no_worker_serves_is_reported_until_one_comes(leader, operator):
    place = leader.workers.reachable.pop("w1")
    assert problems_of(leader.ledger, ()) == []
    job = leader.submit(operator)
    (problem,) = problems_of(leader.ledger, ())
    assert problem.startswith("no worker serves the queue default")
    assert leader.machine.view_of(job).durable.waiting_for == "a worker that serves queue default"
    leader.workers.reachable["w1"] = place
    leader.tick()
    assert (job.phase, problems_of(leader.ledger, ())) == ("running", [])


def test_the_ending_of_a_task_is_recorded_while_every_worker_is_reserved(leader):
    del leader.workers.reachable["w1"]
    for worker in ("w1", "w2"):
        offer(leader.executions.catalog, worker, format=6)
    job = leader.submit("a", call=CallInfo(epilogue="b"))
    leader.start(leader.machine.requests.change(Cancel(job.id)))
    assert [(each.worker, each.request.call.ending) for each in leader.asked(Execute)] == [("w2", ("cancelled", ""))]
    for _ in range(3):
        leader.start(leader.machine.requests.change(Cancel(leader.submit("a", call=CallInfo(epilogue="b")).id)))
    assert not [each for each in problems_of(leader.ledger, ()) if "no worker serves" in each]


@pytest.mark.parametrize(("operator", "threads"), [("a", 4), ("a", 2), ("a", 8), ("b", 4)])
def test_a_burst_does_not_spill_onto_a_full_worker(leader, operator, threads):
    offer(leader.executions.catalog, "w2", threads=threads)
    for _ in range(4):
        leader.submit(operator)
    before = len(workers_of(leader))
    burst = [leader.submit(operator, queue="checkout") for _ in range(12)]
    for number in range(len(burst)):
        assert set(workers_of(leader)[before:]) == {"w2"}
        leader.end(leader.reply(leader.asked(Execute)[before + number]))
    assert {job.phase for job in burst} == {"done"}


def test_a_burst_uses_the_free_threads_of_a_worker_whose_pool_is_full(leader):
    leader.submit("b")
    for _ in range(8):
        leader.submit("a", queue="checkout")
    assert sorted(workers_of(leader)[1:]) == ["w1"] * 4 + ["w2"] * 4
