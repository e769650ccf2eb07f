"""An inline step gives the same results as an ordinary one, and leaves no run when nothing has disturbed it."""

from random import Random

import pytest
from msgspec.structs import replace

import dida
from dida.errors import Unreachable
from dida.functions.warnings import DidaWarning
from dida.ledger.rows import InlineCall, Job
from dida.scheduling.effects import AskScheduler
from dida.testing import local_client
from dida.wire.messages import Ok


def operators(inline, log):
    @dida.operator(inline=inline)
    def double(ctx, number: int) -> int:
        log.append(ctx.idempotency_key)
        return 2 * number

    @dida.operator(inline=inline, atomic=True)
    def add(ctx, number: int) -> int:
        return ctx.state.update("sum", int, lambda total: total + number, default=0)

    @dida.operator(inline=inline, retries=1)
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


@pytest.mark.parametrize("seed", range(60))
def test_flows_give_the_same_results_with_and_without_the_option(seed):
    def run(inline):
        log, crashes = [], Random(seed)
        with local_client() as d:
            d.system.durable.crashes = lambda turn: seed % 2 and crashes.random() < 0.3
            run = d.submit(generated(seed, operators(inline, log)), 1)
            for number in range(8):
                d.advance(10)
                if run.status().get("signals"):
                    run.signal("go", number)
            outcome, calls = run.outcome(), run.children().children
            assert not d.system.durable.ledger.table[InlineCall]
            shown = [(each["name"], each["phase"], each.get("output")) for each in calls]
            return outcome.state, outcome.output, outcome.reason, log, shown, d.state.get("sum", int, default=0)

    assert run(True) == run(False)


@dida.operator(inline=True)
def double(number: int) -> int:
    return 2 * number


@dida.flow
async def twice(flow, options: dict) -> int:
    return await flow.options(**options).call(double, await flow.options(**options).call(double, 1))


def inline_calls(run):
    return [each.get("inline", False) for each in run.children().children]


@pytest.fixture
def calm():
    with local_client() as d:
        yield d


def test_it_leaves_two_entries_and_no_run(calm):
    run = calm.submit(twice, {})
    ledger = calm.system.durable.ledger
    assert (run.value(), inline_calls(run), list(ledger.table[Job])) == (4, [True, True], [run.id])
    assert [(each["name"], each["output"]) for each in run.children().children] == [("double", "2"), ("double", "4")]


@pytest.mark.parametrize("options", [{"queue": "other"}, {"delay": 1}, {"queue_key": "k"}])
def test_a_queue_option_makes_it_an_ordinary_child(calm, options):
    calm.set_queue("other")
    run = calm.submit(twice, options)
    assert (run.value(), inline_calls(run)) == (4, [False, False])


@pytest.mark.parametrize("limit", [{"concurrency": 5}, {"rate": 100}, {"per_key": 1}])
def test_so_does_a_limit_on_the_default_queue(calm, limit):
    calm.set_queue("default", **limit)
    run = calm.submit(twice, {})
    assert (run.value(), inline_calls(run)) == (4, [False, False])


def test_a_failed_step_is_a_run_that_a_retry_resumes(calm):
    keys, broken = [], [True]

    @dida.operator(inline=True)
    def charge(ctx) -> str:
        keys.append(ctx.idempotency_key)
        if broken:
            raise ConnectionError("down")
        return "paid"

    @dida.flow
    async def pay(flow) -> str:
        return f"{await flow.call(double, 1)} {await flow.call(charge)}"

    run = calm.submit(pay)
    assert run.outcome().state == "failed"
    assert "ConnectionError: down" in calm.find(run.children().children[1]["run"]).status()["traceback"]
    broken.clear()
    assert (run.retry().value(), len(keys), len(set(keys))) == ("2 paid", 2, 1)


def test_the_flows_time_after_a_step_is_the_same_in_a_replay(calm):
    @dida.flow
    async def timed(flow) -> bool:
        await flow.call(double, 1)
        await flow.call(double, flow.now().microsecond)
        return await flow.signal("go", bool)

    run = calm.submit(timed)
    calm.system.durable.crash()
    run.signal("go", True)
    assert run.value() is True


@dida.operator(inline=True)
def reads(ctx) -> int:
    return ctx.state.get("key", int)


@dida.operator(inline=True)
async def writes(ctx) -> None:
    await ctx.storage.write("key", "1")


@pytest.mark.parametrize("step", [reads, writes])
def test_it_has_no_storage_wherever_it_runs(d, step):
    @dida.flow
    async def calls(flow):
        return await flow.call(step)

    for target in (step, calls):
        with pytest.raises(dida.RunFailed, match="an inline step has no storage: add atomic=True"):
            d.call(target)


def test_the_option_is_true_or_false():
    with pytest.raises(TypeError, match="inline of f must be True or False"):
        dida.operator(lambda: None, name="f", inline="no")


@pytest.mark.parametrize(
    ("status", "before", "inline"),
    [({"format": 3}, False, True), ({}, True, False), (None, False, False), (None, True, True)],
)
def test_it_is_an_ordinary_child_unless_every_scheduler_could_take_it_over(calm, monkeypatch, status, before, inline):
    """A scheduler that does not answer, such as a dead leader, changes nothing."""
    tasks, state = calm.system.durable.machine.tasks, calm.system.durable.machine.election.state
    state.leader = replace(state.leader, upgraded=before)

    def perform(effect, others=tasks.perform):
        if not isinstance(effect, AskScheduler):
            return others(effect)
        return tasks.resume(effect, Unreachable() if status is None else Ok((), status))

    monkeypatch.setattr(tasks, "perform", perform)
    calm.system.durable.machine.election.on_presence(Ok((), {"ledger": ["sc2=other:2000"]}))
    run = calm.submit(twice, {})
    assert (run.value(), inline_calls(run)) == (4, [inline, inline])


def test_flows_that_poll_inline_do_not_starve_the_run_they_wait_for(calm):
    done = []

    @dida.operator(inline=True)
    def is_done() -> bool:
        return bool(done)

    @dida.operator
    def work() -> None:
        done.append(True)

    @dida.flow
    async def poll(flow) -> bool:
        for _ in range(100):
            if await flow.call(is_done):
                return True
        return False

    @dida.flow
    async def later(flow) -> None:
        await flow.call(work)

    @dida.flow
    async def both(flow) -> list:
        return await flow.gather(flow.call(poll), flow.call(later))

    calm.system.durable.ledger.environment.room = lambda: 1
    assert calm.call(both) == [True, None]


def test_its_warnings_are_kept_with_its_flow(calm):
    @dida.operator(inline=True)
    def untyped():
        return {"data": b"bytes"}

    @dida.flow
    async def calls(flow) -> None:
        await flow.call(untyped)

    with pytest.warns(DidaWarning, match="untyped: .*bytes"):
        run = calm.submit(calls)
    assert [each.partition(":")[0] for each in run.status().get("warnings", ())] == ["untyped"]


def test_signals_during_steps_cost_one_replay_in_all(calm):
    starts = []

    @dida.operator(inline=True)
    def nudge(run: str) -> None:
        calm.find(run).signal("nudge", 1)

    @dida.flow
    async def nudged(flow) -> None:
        starts.append(flow.id)
        for _ in range(5):
            await flow.call(nudge, flow.id)

    calm.call(nudged)
    assert len(starts) == 2
