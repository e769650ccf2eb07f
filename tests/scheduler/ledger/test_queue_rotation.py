"""One piece of work does not hold up another: busy queues, a removed operator, a paused default queue."""

from collections import Counter
from random import Random

import pytest

from dida.protocols.wire.deployments import Manifest
from dida.protocols.wire.durable import ChangeQueue, ListQueues
from dida.protocols.wire.runs import CallInfo, Cancel
from dida.scheduler.executions import endings
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.failure import Failure
from dida.scheduler.executions.scheduling import LeastActive
from dida.scheduler.ledger.leading.problems import problems_of
from dida.scheduler.ledger.leading.step_executions import StepExecutions
from dida.scheduler.ledger.life import jobs
from dida.scheduler.ledger.store.effects import Launch
from tests.support.examples import examples
from tools.harness.ledgers import StoredLedger
from tools.harness.specs import add_labels, add_pool, list_code, offer

WORKERS = {"w1": ("127.0.0.1", 1)}


class Busy(StoredLedger):
    """One worker with four threads, which can run `places` steps of `pooled`, and as many of `gpu`."""

    def __init__(self, queues=(), places=1, operators=("plain", "pooled", "gpu", "epilogue")):
        self.executions = Executions(LeastActive(), "test")
        self.executions.policy.on_worker("w1")
        catalog = self.executions.catalog
        list_code(catalog, "w1", operators)
        add_labels(catalog, "w1", ["gpu"], {"gpu": "gpu"})
        add_pool(catalog, "w1", places, ["pooled"])
        offer(catalog, "w1", threads=4)
        super().__init__(
            room=4,
            catalog=catalog,
            workers=lambda: WORKERS,
            processes=lambda label: places,
            labelled_threads=lambda label: places if label else 4,
        )
        for name in queues:
            self.answer(ChangeQueue("set", name))
        self.step_executions = StepExecutions(self.ledger, self.executions)

    def queues_of(self, runs):
        return [self.jobs.all[run].queue for run in runs]

    def dispatch(self, seconds=0.0):
        """Commit a batch and act on it as a leader does. Return the operators of the steps that go to the worker."""
        self.advance(seconds)
        launches = (each for each in self.effects if isinstance(each, Launch))
        steps = [self.step_executions.launch(each, WORKERS) for each in launches]
        steps = [each for each in steps if not each.unassigned] + list(self.step_executions.resume(WORKERS))
        for step in [each for each in steps if each.reason]:
            assert step.failure.kind == "no worker"
            steps.remove(step)
            self.jobs.on_failure(self.step_executions.job_of(step), Failure(step.reason), 1, 0)
        return [each.chain[0].operator for each in steps]

    def phases(self, runs):
        return Counter(self.jobs.all[run].phase for run in runs)


@pytest.mark.parametrize("operator", ["pooled", "gpu"])
@pytest.mark.parametrize("seed", range(examples(5)))
def test_no_queue_is_passed_over_twice_by_another(operator, seed):
    """This holds whatever the priorities, whichever step ends next, and while the queues run other steps as well."""
    rng, names = Random(seed), "abcde"
    it = Busy(names, places=rng.randint(1, 3))
    for name in names:
        for _ in range(30):
            it.submit(operators=(operator,), queue=name, priority=names.index(name))
    order, running = [], []
    while len(order) < 100:
        other = it.submit(operators=("plain",), queue=rng.choice(names), priority=9)
        started = it.advance(1)
        if other in started:
            started.remove(other)
        it.answer(Cancel(other)) if it.jobs.all[other].phase == "queued" else it.finish(other)
        order += it.queues_of(started)
        running += started
        it.finish(running.pop(rng.randrange(len(running))))
    assert all(set(order[first : first + 5]) == set(names) for first in range(95))


def test_queues_take_turns_at_the_limit_of_all_runs(monkeypatch):
    monkeypatch.setattr(jobs, "MAX_RUNNING", 2)
    it = Busy("abc")
    for name in "abc" * 4:
        it.submit(operators=("plain",), queue=name)
    order = []
    for _ in range(3):
        started = it.advance()
        order += it.queues_of(started)
        for run in started:
            it.finish(run)
    assert order == list("abcabc")


def test_a_chain_does_not_take_a_process_that_another_queue_waits_for():
    it = Busy("ab")
    first = it.submit(operators=("pooled",), queue="a")
    chain = it.submit(operators=("plain", "pooled"), queue="a")
    assert it.advance() == [first, chain]
    waiting = it.submit(operators=("pooled",), queue="b")
    assert it.advance() == []
    it.finish(first)
    it.finish(chain)
    assert it.advance(1) == [waiting]
    it.finish(waiting)
    assert it.advance(1) == [chain]


@pytest.mark.parametrize(("concurrency", "at_once"), [(0, 4), (1, 1)])
def test_runs_of_a_removed_operator_hold_no_slot_and_fail_a_few_at_a_time(concurrency, at_once):
    it = Busy()
    it.answer(ChangeQueue("set", "default", concurrency=concurrency))
    removed = [it.submit(operators=(name,)) for name in ("gone", "also_gone") * 50]
    it.submit(operators=("plain",))
    assert [operator for _ in range(2) for operator in it.dispatch()] == ["plain"]
    it.dispatch()
    assert it.answer(ListQueues()).object["queues"][0]["due"] == len(removed)
    assert "or they will fail" in problems_of(it.ledger, it.executions.of_jobs.values())[0]
    for round in (1, 2):
        it.dispatch()
        it.dispatch(it.executions.deadline - 1)
        assert it.phases(removed)["failed"] == (round - 1) * at_once
        it.dispatch(1)
        assert it.phases(removed)["failed"] == round * at_once
        if round == 1:
            it.finish(next(job.id for job in it.jobs.all.values() if job.operator == "plain"))


def test_runs_of_an_operator_that_returns_keep_to_the_limit_of_their_queue():
    it = Busy()
    it.answer(ChangeQueue("set", "default", concurrency=1))
    runs = [it.submit(operators=(name,)) for name in ("gone", "gone", "plain")]
    assert [operator for _ in range(2) for operator in it.dispatch()] == ["plain"]
    list_code(it.executions.catalog, "w1", ["plain", "gone"])
    for run in (runs[2], runs[0]):
        assert it.dispatch() == []
        it.finish(run)
        assert it.dispatch() + it.dispatch() == ["gone"]
    assert not endings.expire(it.executions, it.now)


def test_runs_keep_their_order_while_the_only_worker_loads_its_code():
    it = Busy()
    running, first = (it.submit(operators=("pooled",)) for _ in range(2))
    assert it.advance() == [running]
    offer(it.executions.catalog, "w1", loading=True)
    list_code(it.executions.catalog, "w1", [])
    it.submit(operators=("pooled",))
    assert it.advance() == []
    offer(it.executions.catalog, "w1", loading=False)
    list_code(it.executions.catalog, "w1", ["pooled"], pooled=["pooled"])
    it.finish(running)
    assert it.advance(1) == [first]


def test_a_pause_holds_back_hooks_but_not_the_record_of_a_revocation():
    it = Busy(["mail"])
    list_code(it.executions.catalog, "w1", ["plain", "epilogue", "hook"], failure_hooks={"plain": "hook"})
    it.answer(ChangeQueue("pause", "default"))
    failing = it.submit(operators=("plain",), queue="mail")
    assert it.advance() == [failing]
    it.jobs.on_failure(it.jobs.all[failing], Failure("raised"), 1, 0)
    it.submit(operators=("plain",), priority=1_000_000)
    task = it.submit(operators=("plain",), queue="mail", delay=60, call=CallInfo(epilogue="epilogue"))
    it.answer(Cancel(task))
    assert [it.jobs.all[run].operator for run in it.advance()] == ["epilogue"]


@pytest.mark.parametrize("change", [ChangeQueue("pause", "a"), ChangeQueue("set", "a", rate=0.01)])
def test_a_chain_is_not_sent_back_to_a_queue_that_would_hold_it(change):
    it = Busy("ab")
    chain = it.submit(operators=("pooled", "pooled"), queue="a")
    assert it.advance() == [chain]
    it.submit(operators=("pooled",), queue="b")
    it.answer(change)
    assert it.advance() == []
    it.finish(chain)
    assert it.advance(1) == [chain]


def test_runs_of_a_removed_operator_use_none_of_a_rate_and_fail_no_faster():
    it = Busy()
    it.answer(ChangeQueue("set", "default", rate=1 / 600))
    removed = [it.submit(operators=("gone",)) for _ in range(10)]
    it.submit(operators=("plain",))
    assert it.dispatch(700) + it.dispatch() == ["plain"]
    for _ in range(20):
        it.dispatch(50)
    assert it.phases(removed)["failed"] == 2


NAMES = CallInfo(full_name="shop_clean_up")


def test_a_run_is_not_given_to_another_task_that_has_its_short_name():
    it = Busy()
    list_code(it.executions.catalog, "w1", ["clean_up"], aliases={"blog_clean_up": "clean_up"})
    it.submit(operators=("shop_clean_up",), call=NAMES)
    assert it.dispatch() + it.dispatch() == []


@pytest.mark.parametrize("expects_images", [False, True])
@pytest.mark.parametrize(
    ("sent_as", "listed", "runs_as"),
    [
        ("clean_up", ["shop_clean_up", "blog_clean_up"], "shop_clean_up"),
        ("clean_up", ["shop_clean_up", "clean_up"], "shop_clean_up"),
        ("shop_clean_up", ["clean_up"], "clean_up"),
    ],
)
def test_a_run_finds_its_task_under_a_new_name(sent_as, listed, runs_as, expects_images):
    """Some of the runs are launched before the worker lists the name, and the others are set aside."""
    it = Busy(operators=["other"])
    it.environment.has_worker_token = lambda: expects_images
    it.answer(ChangeQueue("set", "default", concurrency=2))
    runs = [it.submit(operators=(sent_as,), call=NAMES) for _ in range(3)]
    assert it.dispatch() + it.dispatch() == []
    list_code(it.executions.catalog, "w1", listed, aliases={"shop_clean_up": "clean_up"} if len(listed) == 1 else {})
    assert it.dispatch() + it.dispatch() == [runs_as] * 2
    it.finish(runs[0])
    assert it.dispatch() == [runs_as]
    it.fail_over()
    assert [it.jobs.all[run].operator for run in runs] == [runs_as] * 3


def test_a_run_is_stranded_if_its_deployment_lacks_an_operator_that_all_workers_have_in_their_own_code():
    busy = Busy()
    offer(busy.executions.catalog, "w1")
    busy.executions.catalog.declared.on_bundle("v1", Manifest({"other": "other.py"}))
    job = busy.jobs.all[busy.submit(operators=("plain",))]
    assert busy.jobs.labels.stranded(job) is None
    busy.jobs.code = "v1"
    assert busy.jobs.labels.stranded(job) is not None
