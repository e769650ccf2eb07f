"""Busy queues that cannot start a run are not visited, and runs start as if they were."""

from random import Random

import pytest

from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.runs import CallInfo, Cancel
from dida.scheduler.ledger.life import jobs
from dida.scheduler.ledger.queueing.queues import Backlog
from tools.harness.ledgers import StoredLedger
from tools.harness.specs import add_labels, add_options, add_pool, list_code

OPERATORS = ("plain", "pooled", "labelled", "rated")
LIMITS = [{"concurrency": 1}, {"concurrency": 2}, {"concurrency": 0}, {"rate": 2.0}, {"rate": 0.0}, {"per_key": 1}]
LIMITS += [{"fair": True}, {"per_key_rate": 1.0}, {"per_key_rate": 0.0}, {"on": "gpu"}, {"on": ""}]


class Busy(StoredLedger):
    def __init__(self, queues, **limits):
        self.processes, self.workers = 2, {"w": None}
        places = {"processes": lambda label: self.processes, "labelled_threads": lambda label: min(self.room, 2)}
        super().__init__(room=4, workers=lambda: self.workers, **places)
        self.offer(OPERATORS)
        self.queues = [f"q{number}" for number in range(queues)]
        for name in self.queues:
            self.answer(ChangeQueue("set", name, **limits))

    def offer(self, operators, pooled=("pooled",)):
        catalog = self.environment.catalog
        list_code(catalog, "w", dict.fromkeys(operators, "a.py"))
        add_pool(catalog, "w", 2, pooled)
        add_labels(catalog, "w", ("gpu",), {"labelled": "gpu"})
        add_options(catalog, "w", ["rated"], rate=3.0)

    def runs(self, phase):
        return [job for job in self.jobs.all.values() if job.phase == phase]


def disturb(it, rng):
    queue = rng.choice(it.queues)
    match rng.randrange(12):
        case 0 | 1 | 2:
            it.answer(ChangeQueue("set", queue, **rng.choice(LIMITS)))
        case 3 | 4:
            it.answer(ChangeQueue("resume" if it.jobs.backlogs[queue].settings.paused else "pause", queue))
        case 5 | 6 if queued := it.runs("queued"):
            it.answer(Cancel(rng.choice(queued).id))
        case 7:
            it.room = rng.choice([0, 1, 4, 4, 8])
        case 8:
            it.processes = rng.randrange(5)
        case 9:
            it.offer(rng.sample(OPERATORS, rng.choice([3, 4, 4])), rng.choice([["pooled"], ["pooled", "plain"], []]))
        case 10 if running := it.runs("running"):
            job = rng.choice(running)
            it.jobs.backlogs[job.queue].give_up_slot(job)
        case 11:
            it.workers = rng.choice([{}, {"w": None}, {"w": None}])


def starts(seed):
    rng, it = Random(seed), Busy(7)
    weights = [rng.random() ** 2 for _ in OPERATORS]
    for _ in range(250):
        for _ in range(rng.choice([0, 0, 1, 2])):
            options = rng.choice([{}, {}, {"priority": 1}, {"delay": 0.3}, {"queue_key": rng.choice("ab")}])
            chain = tuple(rng.choices(OPERATORS, weights, k=rng.choice([1, 1, 2])))
            call = CallInfo(awaits_operator=rng.random() < 0.5)
            it.submit("in", chain, queue=rng.choice(it.queues), call=call, **options)
        for job in it.runs("running"):
            if rng.random() < 0.2:
                it.finish(job.id)
        if rng.random() < 0.25:
            disturb(it, rng)
        yield it.advance(rng.choice([0.0, 0.01, 0.2]))


@pytest.mark.parametrize("seed", range(12))
def test_runs_start_as_if_every_queue_were_visited(seed, monkeypatch):
    monkeypatch.setattr(jobs, "MAX_RUNNING", 5000 if seed % 4 else 3)
    with_rests = list(starts(seed))
    monkeypatch.setattr(Backlog, "rest", lambda *arguments: None)
    assert with_rests == list(starts(seed))
    assert any(with_rests)


@pytest.mark.parametrize(
    ("operator", "limits"),
    [("plain", {}), ("plain", {"concurrency": 1}), ("plain", {"rate": 0.01}), ("pooled", {}), ("labelled", {})],
)
def test_the_end_of_a_run_visits_few_of_a_hundred_busy_queues(operator, limits, monkeypatch):
    it = Busy(100, **limits)
    for queue in it.queues * 6:
        it.submit("in", (operator,), queue=queue)
    first, *_ = it.advance()
    visited, wake = set(), Backlog.wake
    monkeypatch.setattr(Backlog, "wake", lambda backlog, *arguments: visited.add(backlog) or wake(backlog, *arguments))
    it.finish(first)
    assert len(it.advance()) == (0 if "rate" in limits else 1)
    assert len(visited) <= 3


def test_the_leader_wakes_up_for_the_rate_of_a_resting_queue():
    it = Busy(10, rate=5.0)
    for queue in it.queues * 2:
        it.submit("in", ("plain",), queue=queue)
    assert (len(it.advance()), it.advance(0.1)) == (10, [])
    assert it.idle < 0.15
    assert len(it.advance(it.idle + 1e-6)) == 10


def test_a_flow_that_gives_up_its_slot_wakes_its_queue():
    it = Busy(8, concurrency=1)
    runs = [it.submit("in", ("plain",), queue=queue) for queue in it.queues * 2]
    it.advance()
    flow = it.jobs.all[runs[0]]
    it.jobs.flows.launch(flow)
    assert it.advance() == []
    it.jobs.flows.history(flow).mark_seen(1)
    it.jobs.flows.review(flow)
    assert it.advance() == [runs[8]]


@pytest.mark.parametrize("ask_for_slot", [Backlog.add_resuming, Backlog.add_returning])
@pytest.mark.parametrize("is_during_tick", [False, True])
def test_a_run_gets_its_slot_back_in_a_resting_queue(ask_for_slot, is_during_tick):
    it = Busy(8, concurrency=2)
    runs = [it.submit("in", ("plain",), queue=queue) for queue in it.queues * 2]
    it.advance()
    job, backlog = it.jobs.all[runs[0]], it.jobs.backlogs["q0"]
    backlog.release(job)
    it.advance()
    ask_for_slot(backlog, job)
    if is_during_tick:
        it.jobs.active.let_rest(it.room, it.now)
    it.advance()
    assert job in backlog.running


def test_a_deployment_whose_task_needs_no_process_wakes_the_queues_that_wait_for_one():
    it = Busy(8)
    it.processes = 0
    runs = [it.submit("in", ("pooled",), queue=queue) for queue in it.queues]
    assert it.advance() == []
    it.jobs.code = "v2"
    assert it.advance() == runs
