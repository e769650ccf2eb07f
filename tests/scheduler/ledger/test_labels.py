"""Durable steps that need a label wait without a slot."""

import random

import pytest

from dida.protocols.wire.deployments import Manifest
from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.runs import CallInfo, Cancel
from dida.scheduler.executions import endings, placement, recovery
from dida.scheduler.ledger.leading.step_executions import StepExecutions
from dida.scheduler.ledger.store.effects import Launch
from tests.scheduler.ledger.support import CPU, GPU, Labelled, launched
from tests.support.examples import examples
from tools.harness.specs import add_pool, list_code, offer


def test_a_backlog_for_a_label_holds_up_nothing():
    stored = Labelled()
    special = [stored.submit(operators=("gpu",), priority=number) for number in range(10)]
    plain = stored.submit(operators=("cpu",))
    assert stored.advance() == [plain]
    assert stored.waiting_for(special[0]) == "a worker with the label gpu"
    stored.answer(Cancel(special.pop()))
    stored.gpu_threads = 2
    assert stored.advance() == special[:-3:-1]
    assert stored.waiting_for(special[0]) == "a free thread of a worker with the label gpu"
    plain = stored.submit(operators=("cpu",))
    assert stored.advance() == [plain]
    stored.finish(special[-1])
    assert stored.advance() == [special[-3]]


def test_a_run_that_waits_for_a_label_is_not_overtaken_on_its_key():
    stored = Labelled()
    stored.answer(ChangeQueue("set", "q", per_key=1))
    first, second = (stored.submit(operators=(name,), queue="q", queue_key="k") for name in ("gpu", "cpu"))
    assert stored.advance() == []
    stored.gpu_threads = 1
    assert stored.advance() == [first]
    stored.finish(first)
    assert stored.advance() == [second]


def test_a_step_whose_worker_is_lost_gives_up_its_slot_and_gets_it_back():
    stored = Labelled(1)
    stored.answer(ChangeQueue("set", "q", concurrency=1))
    special, plain, last = (stored.submit(operators=(name,), queue="q") for name in ("gpu", "cpu", "cpu"))
    assert stored.advance() == [special]
    step_executions = StepExecutions(stored.ledger, stored.executions)
    child = step_executions.launch(next(each for each in stored.effects if isinstance(each, Launch)), CPU | GPU)
    assert child.current.worker == "g1"
    stored.gpu_threads = 0
    recovery.on_lost(stored.executions, child, CPU, stored.now)
    assert not list(step_executions.resume(CPU))
    assert stored.advance(10_000) == [plain]
    assert not endings.expire(stored.executions, stored.now) and not list(step_executions.resume(CPU))
    assert stored.waiting_for(special) == "a worker with the label gpu"
    stored.gpu_threads = 1
    assert not list(step_executions.resume(CPU | GPU))  # the only slot is taken
    stored.finish(plain)
    assert stored.advance() == []
    assert list(step_executions.resume(CPU | GPU)) == [child] and child.current.worker == "g1"
    stored.finish(special)
    assert stored.advance() == [last]


def test_a_deployment_without_the_label_frees_the_runs():
    stored = Labelled()
    run = stored.submit(operators=("gpu",))
    assert stored.advance() == []
    stored.executions.catalog.declared.on_bundle("v2", Manifest({"gpu": "gpu.py"}))
    stored.jobs.code = "v2"
    assert stored.advance() == [run]


@pytest.mark.parametrize("seed", range(examples(30)))
def test_all_runs_end_and_no_limit_is_exceeded(seed):
    rng, stored, ids = random.Random(seed), Labelled(), []
    stored.answer(ChangeQueue("set", "q", concurrency=3, per_key=1))

    def running():
        return [job for job in stored.jobs.all.values() if job.phase == "running"]

    for number in range(400):
        if number < 100:
            chain, queue = rng.choices(["cpu", "gpu"], k=rng.randint(1, 3)), rng.choice(["q", None])
            ids.append(stored.submit(operators=tuple(chain), queue=queue, queue_key=rng.choice("ab") if queue else ""))
            stored.gpu_threads = rng.choice([0, 2])
        else:
            stored.gpu_threads = 2
        if running():
            stored.finish(rng.choice(running()).id)
        stored.advance(1)
        if rng.random() < 0.05:
            stored.fail_over()
            stored.advance()
        assert sum(job.operator == "gpu" for job in running()) <= 2
        keys = [job.queue_key for job in running() if job.queue == "q"]
        assert len(keys) == len(set(keys))
    assert {stored.jobs.all[id].phase for id in ids} == {"done"}
    for key in "ab":
        began = [job.began for job in stored.jobs.all.values() if job.queue_key == key]
        assert began == sorted(began)


def pooled():
    stored = Labelled(gpu_threads=4)
    add_pool(stored.executions.catalog, "w1", 1, ["heavy"])
    stored.ledger.environment.processes = lambda label: 1
    return stored


def test_steps_for_a_full_pool_stay_in_their_queue():
    stored = pooled()
    first, *others = (stored.submit(operators=("heavy",)) for _ in range(10))
    plain = stored.submit(operators=("cpu",))
    assert stored.advance() == [first, plain]
    assert stored.waiting_for(others[0]) == "a free process of a worker"
    urgent = stored.submit(operators=("heavy",), priority=1)
    stored.finish(first)
    assert stored.advance() == [urgent]


@pytest.mark.parametrize(("seconds", "at_once"), [(0.001, 3), (1, 1)])
def test_only_quick_pool_steps_are_committed_in_advance(seconds, at_once):
    stored = pooled()
    for _ in range(30):
        stored.submit(operators=("heavy",))
    started = stored.advance()
    for _ in range(5):
        stored.advance(seconds)
        for id in started:
            stored.finish(id)
        started = stored.advance()
    assert len(started) == at_once


def test_a_queue_keeps_its_steps_on_its_label_until_that_is_removed():
    stored = Labelled()
    assert stored.answer(ChangeQueue("set", "q", on="gpu")).object["on"] == "gpu"
    run = stored.submit(operators=("cpu",), queue="q")
    assert stored.advance() == []
    assert stored.waiting_for(run) == "a worker with the label gpu"
    stored.gpu_threads = 1
    assert stored.advance() == [run]
    step_executions, (child,) = launched(stored, CPU | GPU)
    assert child.current.worker == "g1"
    recovery.on_lost(stored.executions, child, CPU, stored.now)
    assert not list(step_executions.resume(CPU)) and not stored.jobs.backlogs["q"].running
    stored.answer(ChangeQueue("set", "q", on=""))
    assert list(step_executions.resume(CPU)) == [child] and child.current.worker == "w1"
    assert stored.jobs.backlogs["q"].running


def test_a_step_needs_the_labels_of_both_its_operator_and_its_queue():
    stored = Labelled()
    stored.answer(ChangeQueue("set", "q", on="eu"))
    run = stored.submit(operators=("gpu",), queue="q")
    assert stored.waiting_for(run) == "a worker with the labels gpu and eu"
    assert not stored.executions.catalog.with_label("gpu eu", CPU | GPU)


def test_a_free_process_without_the_label_of_the_queue_stays_free():
    stored = Labelled(2)
    stored.ledger.environment.processes = lambda label: 2
    stored.answer(ChangeQueue("set", "q", on="gpu"))
    for id in CPU | GPU:
        add_pool(stored.executions.catalog, id, 1, ["cpu"])
        stored.submit(operators=("cpu",), queue="q")
    stored.advance()
    _, (_, second) = launched(stored, CPU | GPU)
    assert placement.find_process(stored.executions, second, second.current, CPU | GPU, stored.now) is None
    assert stored.executions.pools.next_to_start(CPU | GPU) is None


@pytest.mark.parametrize("code", ["", "v2"])
def test_a_run_awaits_its_operator_without_a_slot_until_a_reload_or_a_deployment(code):
    stored = Labelled(1)
    catalog = stored.executions.catalog
    stored.ledger.environment.workers = lambda: CPU
    stored.answer(ChangeQueue("set", "default", concurrency=1))
    run = stored.submit(operators=("shop.new",), call=CallInfo(awaits_operator=True))
    other = stored.submit(operators=("cpu",))
    assert stored.advance() == [other]
    stored.finish(other)
    assert stored.advance(10_000) == []
    assert stored.waiting_for(run) == "a worker that has shop.new"
    if code:
        offer(catalog, "w1")
        catalog.declared.on_bundle(code, Manifest({"shop.new": "shop.py"}))
        stored.jobs.code = code
    else:
        list_code(catalog, "w1", ["shop.new"])
    assert stored.advance() == [run]
    assert stored.jobs.all[run].code == code


def test_a_launched_step_whose_operator_vanishes_moves_to_a_deployment_that_has_it():
    stored = Labelled(1)
    catalog = stored.executions.catalog
    stored.ledger.environment.workers = lambda: CPU
    stored.submit(operators=("cpu",), call=CallInfo(awaits_operator=True))
    stored.advance()
    list_code(catalog, "w1", [])
    step_executions, (child,) = launched(stored, CPU)
    stored.advance(10_000)
    assert not list(step_executions.resume(CPU)) and not stored.jobs.backlogs["default"].running
    offer(catalog, "w1")
    catalog.declared.on_bundle("v2", Manifest({"cpu": "cpu.py"}))
    stored.jobs.code = "v2"
    assert list(step_executions.resume(CPU)) == [child] and child.code == "v2"


def test_a_step_whose_label_has_returned_stays_first_in_line_for_a_slot():
    stored = Labelled(1)
    stored.answer(ChangeQueue("set", "q", concurrency=1))
    _, plain, _ = (stored.submit(operators=(name,), queue="q") for name in ("gpu", "cpu", "cpu"))
    stored.advance()
    step_executions, (child,) = launched(stored, CPU)
    assert not list(step_executions.resume(CPU))
    assert stored.advance() == [plain]
    assert not list(step_executions.resume(CPU | GPU))
    assert stored.advance() == []
    stored.finish(plain)
    assert stored.advance() == []
    assert list(step_executions.resume(CPU | GPU)) == [child]


def test_the_next_step_of_a_started_run_does_not_wait_for_the_rate_of_its_queue():
    stored = Labelled()
    stored.answer(ChangeQueue("set", "q", rate=0.01))
    run = stored.submit(operators=("cpu", "gpu"), queue="q")
    assert stored.advance() == [run]
    stored.finish(run)
    stored.gpu_threads = 1
    assert stored.advance() == [run]


def test_a_launched_step_counts_as_stranded_while_its_operator_is_gone():
    """It frees its slot, but the backlog must not follow it and fail too."""
    stored = Labelled()
    stored.ledger.environment.workers = lambda: CPU
    stored.answer(ChangeQueue("set", "q", concurrency=1))
    first, _ = (stored.submit(operators=("cpu",), queue="q") for _ in range(2))
    assert stored.advance() == [first]
    list_code(stored.executions.catalog, "w1", ["other"])
    step_executions, (child,) = launched(stored, CPU)
    assert not list(step_executions.resume(CPU))
    assert stored.advance() == []
    list_code(stored.executions.catalog, "w1", ["cpu"])
    assert list(step_executions.resume(CPU)) == [child]
    assert not stored.jobs.labels.stranded_in("q")


def test_a_step_takes_no_thread_of_its_label_while_it_awaits_its_operator():
    stored = Labelled(1)
    stored.ledger.environment.workers = lambda: GPU
    stored.answer(ChangeQueue("set", "q", on="gpu"))
    patient = stored.submit(operators=("cpu",), queue="q", call=CallInfo(awaits_operator=True))
    second, _ = (stored.submit(operators=("gpu",), queue="q") for _ in range(2))
    assert stored.advance() == [patient]
    list_code(stored.executions.catalog, "g1", ["gpu"])
    step_executions, (child,) = launched(stored, GPU)
    assert not list(step_executions.resume(GPU))
    assert stored.advance() == [second]
    stored.finish(second)
    list_code(stored.executions.catalog, "g1", ["cpu", "gpu"])
    assert list(step_executions.resume(GPU)) == [child]
    assert stored.advance() == []
