"""A flow gives the same results and runs whether or not its turns travel with its calls."""

from random import Random

import pytest

import dida
from dida.protocols.wire.flows import Turn
from dida.scheduler.core.effects import AskWorker
from dida.scheduler.ledger.leading.step_executions import WITH_ITS_FLOW
from dida.scheduler.ledger.steps.step_times import StepTimes
from dida.scheduler.ledger.store.rows import Job
from dida.testing import local_client
from tests.support.examples import examples


def operators(log):
    @dida.operator
    def double(ctx, number: int) -> int:
        log.append(ctx.idempotency_key)
        return 2 * number

    @dida.operator(atomic=True)
    def add(ctx, number: int) -> int:
        return ctx.state.update("sum", int, lambda total: total + number, default=0)

    @dida.operator(retries=1)
    def flaky(ctx, number: int) -> int:
        if ctx.attempt == 1 or number % 3 == 0:
            raise ValueError(number)
        return number + 1

    return double, add, flaky


def generated(seed, steps):
    """Return a flow that does random things with the steps."""

    @dida.flow
    async def main(flow, number: int) -> list[int]:
        random, seen = Random(seed), []
        for _ in range(random.randrange(1, 9)):
            step, other, how = random.choice(steps), random.choice(steps[:2]), random.randrange(9)
            try:
                if how == 0:
                    seen += await flow.gather(flow.call(step, number), flow.call(other, 1))
                elif how == 1:
                    seen.append(await flow.first(flow.sleep(60), flow.call(step, number)))
                elif how == 2:
                    seen.append(await flow.options(delay=5, undo=other).call(step, number))
                elif how == 3:
                    flow.on_failure(other, -number)
                    seen.append(await flow.signal("go", int))
                else:
                    seen.append(number := await flow.call(step, number))
            except dida.StepFailed:
                if random.random() < 0.5:
                    raise
        return seen

    return main


@pytest.mark.parametrize("seed", range(examples(60)))
def test_results_and_runs_are_the_same_either_way(seed, monkeypatch):
    def run(travels):
        monkeypatch.setattr(StepTimes, "is_short", lambda times, operator: travels)
        log, crashes = [], Random(seed)
        with local_client() as d:
            d.system.durable.crashes = lambda turn: seed % 2 and crashes.random() < 0.3
            run = d.submit(generated(seed, operators(log)), 1)
            for number in range(8):
                d.advance(10)
                if run.status().get("signals"):
                    run.signal("go", number)
            outcome = run.outcome()
            jobs = d.system.durable.ledger.table[Job].values()
            runs = [(job.id, job.parent, job.input, job.phase, [step.output for step in job.steps]) for job in jobs]
            return outcome.state, outcome.output, outcome.reason, log, runs, d.state.get("sum", int, default=0)

    assert run(True) == run(False)


@dida.operator
def double(number: int) -> int:
    return 2 * number


@dida.flow
async def thrice(flow, options: dict) -> int:
    number = 1
    for _ in range(3):
        number = await flow.options(**options).call(double, number)
    return number


@pytest.fixture
def calm():
    with local_client() as d:
        yield d


def travelled(d, run):
    jobs = d.system.durable.ledger.table[Job]
    return [jobs[each["run"]].steps[-1].why == WITH_ITS_FLOW for each in run.children().children]


@pytest.mark.parametrize("options", [{}, {"queue": "other"}, {"delay": 1}, {"queue_key": "k"}, {"undo": "double"}])
def test_the_leader_sends_no_turn_after_a_step_that_is_known_to_be_short(calm, options, monkeypatch):
    calm.set_queue("other", concurrency=1)
    tasks, sent = calm.system.durable.machine.tasks, []
    monkeypatch.setattr(tasks, "perform", lambda effect, perform=tasks.perform: sent.append(effect) or perform(effect))
    run = calm.submit(thrice, options)
    assert (run.value(), travelled(calm, run)) == (8, [False, True, True])
    assert sum(isinstance(each, AskWorker) and isinstance(each.request, Turn) for each in sent) == 2


@pytest.mark.parametrize("obstacle", ["slow steps", "no free thread", "a deadline"])
def test_otherwise_the_policy_chooses(calm, obstacle):
    machine = calm.system.durable.machine
    calm.call(thrice, {})
    if obstacle == "slow steps":
        machine.term.step_executions.times.add("double", 5000)
    elif obstacle == "no free thread":
        machine.executions.policy.loads["w1"].executing += machine.executions.catalog.offers.threads["w1"]
    run = calm.submit(thrice, {"deadline": 5} if obstacle == "a deadline" else {})
    assert (run.value(), travelled(calm, run)) == (8, [False] * 3)


def test_the_flows_time_after_a_step_is_the_same_in_a_replay(calm):
    @dida.flow
    async def timed(flow) -> bool:
        for _ in range(3):
            await flow.call(double, flow.now().microsecond)
        return await flow.signal("go", bool)

    run = calm.submit(timed)
    calm.system.durable.crash()
    run.signal("go", True)
    assert run.value() is True


def test_signals_during_steps_cost_few_replays(calm):
    starts = []

    @dida.operator
    def nudge(run: str) -> None:
        calm.find(run).signal("nudge", 1)

    @dida.flow
    async def nudged(flow) -> None:
        starts.append(flow.id)
        for _ in range(100):
            await flow.call(nudge, flow.id)

    calm.call(nudged)
    assert len(starts) <= 10


def test_inline_is_accepted_and_ignored(d):
    @dida.operator(inline=True)
    def count(ctx) -> int:
        return ctx.state.update("key", int, lambda number: number + 1, default=0)

    @dida.flow
    async def calls(flow):
        return await flow.call(count)

    (call,) = d.submit(calls).children().children
    assert d.find(call["run"]).value() == 1
