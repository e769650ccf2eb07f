"""A mistake that DIDA detects fails the run, unless the run was accepted before ledger format 8."""

import functools
import linecache
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import dida
from dida.functions.origin import AtomicBody
from tests.functions.support import accepted

pytestmark = pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")


@dida.task
def square(number: int) -> int:
    return number * number


@dida.task(retries=0)
def broken() -> None:
    raise ValueError("broken")


@dida.flow
async def maps_a_set(flow: dida.Flow) -> None:
    await flow.map(square, {2, 3, 100})


@dida.flow
async def maps_a_frozenset(flow: dida.Flow) -> None:
    await flow.map(square, frozenset({2, 3}))


@dida.flow
async def keeps_calls(flow: dida.Flow) -> int:
    calls = [flow.call(square, number) for number in (5, 6)]
    return len(calls)


@dida.flow
async def drops_calls_early(flow: dida.Flow) -> None:
    len([flow.call(square, number) for number in (5, 6)])
    with suppress(dida.StepFailed):
        await flow.call(broken)


@dida.flow
async def keeps_calls_through_a_race(flow: dida.Flow) -> int:
    calls = [flow.call(square, 5)]
    await flow.first(flow.sleep(1), flow.sleep(2))
    return len(calls)


@dida.flow
async def keeps_calls_while_another_branch_fails(flow: dida.Flow) -> None:
    async def forgets() -> int:
        calls = [flow.call(square, 5)]
        await flow.sleep(10)
        return len(calls)

    async def recovers() -> None:
        with suppress(dida.StepFailed):
            await flow.call(broken)

    await flow.gather(forgets(), recovers())


@dida.flow
async def gathers_only_the_last_round(flow: dida.Flow) -> None:
    for number in (5, 6):
        calls = [flow.call(square, number)]
    await flow.gather(*calls)


@dida.flow
async def forgets_a_call_after_a_caught_error(flow: dida.Flow) -> int:
    with suppress(ValueError):
        await flow.gather(flow.sleep(1), flow.sleep(int("x")))
    return len([flow.call(square, 5)])


@dida.flow
async def stops(flow: dida.Flow) -> None:
    calls = [flow.call(square, 5)]
    raise dida.Stop(len(calls))


@dida.flow
async def restarts(flow: dida.Flow, is_first: bool = True) -> None:
    if is_first and len([flow.call(square, 5)]):
        flow.restart(False)


async def notify(flow: dida.Flow) -> None:
    await flow.call(square, 1)


@dida.flow
async def drops_a_helper(flow: dida.Flow) -> None:
    notify(flow)


@dida.flow
async def calls_directly(flow: dida.Flow) -> int:
    return square(2)


@dida.task(atomic=True, retries=0)
def sends_from_a_thread(ctx: dida.Context) -> None:
    ctx.state.set("sold", True)
    with ThreadPoolExecutor() as pool:
        pool.submit(square.enqueue, 2)


@dida.task(atomic=True, retries=0)
def swallows_the_refusal(ctx: dida.Context) -> None:
    ctx.state.set("sold", True)
    with suppress(dida.InvalidValue):
        square.enqueue(2)
    raise dida.Stop()


MISTAKES = {
    maps_a_set: "pass sorted(items)",
    maps_a_frozenset: "pass sorted(items)",
    keeps_calls: f"line {keeps_calls.__code__.co_firstlineno + 2} never awaits flow.call(",
    drops_calls_early: "never awaits flow.call(",
    keeps_calls_through_a_race: "never awaits flow.call(",
    keeps_calls_while_another_branch_fails: "never awaits flow.call(",
    gathers_only_the_last_round: "never awaits flow.call(",
    forgets_a_call_after_a_caught_error: "never awaits flow.call(",
    stops: "never awaits flow.call(",
    restarts: "never awaits flow.call(",
    drops_a_helper: "never awaits notify(",
    calls_directly: "use await flow.call(square",
    sends_from_a_thread: "give the send a key",
    swallows_the_refusal: "give the send a key",
}
each_mistake = pytest.mark.parametrize("function", MISTAKES, ids=lambda function: function.__name__)


@each_mistake
def test_the_run_fails_with_advice(dida_client, function):
    reason = dida_client.options(durable=True).submit(function).outcome().reason
    assert MISTAKES[function] in reason
    assert not dida_client.state.get("sold", object, default=False)


@each_mistake
@pytest.mark.filterwarnings("ignore::dida.DidaWarning")
def test_an_older_run_succeeds_with_a_warning(dida_client, function):
    with accepted(dida_client, is_old=True):
        run = dida_client.options(durable=True).submit(function)
    assert MISTAKES[function] in run.result().members["warnings"][0]


def test_a_forgotten_call_fails_the_run_although_its_source_is_unavailable(dida_client, monkeypatch):
    """A call is excused only if the source shows that it goes to `gather` or `first`."""
    getlines = linecache.getlines
    monkeypatch.setattr(linecache, "getlines", lambda file, *rest: [] if file == __file__ else getlines(file, *rest))
    assert "never awaits flow.call(" in dida_client.options(durable=True).submit(keeps_calls).outcome().reason


def test_a_thread_of_an_atomic_task_sends_nothing(dida_client):
    sends_from_a_thread.enqueue().outcome()
    assert dida_client.runs(operator="square").runs == []


def test_a_thread_of_an_atomic_task_may_send_with_a_key(dida_client):
    @dida.task(atomic=True)
    def sell(ctx: dida.Context) -> None:
        with ThreadPoolExecutor() as pool:
            pool.submit(functools.partial(square.options(key="once").enqueue, 2)).result()

    sell.enqueue().value()
    assert square.find(key="once").value() == 4


def test_a_send_that_the_commit_can_no_longer_wait_for_is_not_lost():
    body = AtomicBody(is_spared=False)
    body.finish()
    with pytest.warns(dida.DidaWarning):
        body.on_send("mail")
    assert body.refusal is None


async def one_by_one(flow: dida.Flow, first) -> None:
    for call in [first, flow.call(square, 2)]:
        await call


@dida.flow
async def catches_a_failure(flow: dida.Flow) -> str:
    with suppress(dida.StepFailed):
        await one_by_one(flow, flow.call(broken))
    return "fine"


@dida.flow
async def cancels_a_branch(flow: dida.Flow) -> str:
    await flow.first(one_by_one(flow, flow.sleep(60)), flow.sleep(1))
    return "fine"


async def in_order(*calls) -> None:
    for call in calls:
        await call


@dida.flow
async def hedges(flow: dida.Flow) -> str:
    await flow.first(flow.call(square, 1), in_order(flow.sleep(60), flow.call(square, 2)))
    return "fine"


@dida.flow
async def tolerates_a_failed_branch(flow: dida.Flow) -> str:
    await flow.gather(in_order(flow.call(broken), flow.call(square, 2)), return_exceptions=True)
    return "fine"


@dida.flow
async def wins_before_a_gather_starts(flow: dida.Flow) -> str:
    await flow.first(flow.map(square, []), flow.gather(flow.call(square, 2)))
    return "fine"


@dida.flow
async def wins_before_a_helper_starts(flow: dida.Flow) -> str:
    await flow.first(in_order(), in_order(flow.call(square, 2)))
    return "fine"


@dida.flow
async def catches_an_error_in_the_arguments(flow: dida.Flow) -> str:
    with suppress(ValueError):
        await flow.gather(*[flow.call(square, int(row)) for row in ("1", "x")])
    with suppress(ValueError):
        await flow.first(
            flow.sleep(60),
            flow.options(priority=1).call(square, int("x")),
        )
    return "fine"


@dida.flow
async def catches_an_error_in_the_list(flow: dida.Flow) -> str:
    with suppress(ValueError):
        calls = [flow.call(square, int(row)) for row in ("1", "x")]
        await flow.gather(*calls)
    return "fine"


SKIPPING = [
    catches_an_error_in_the_arguments,
    catches_an_error_in_the_list,
    catches_a_failure,
    cancels_a_branch,
    hedges,
    tolerates_a_failed_branch,
    wins_before_a_gather_starts,
    wins_before_a_helper_starts,
]


@pytest.mark.parametrize("function", SKIPPING, ids=lambda function: function.__name__)
def test_calls_that_an_exception_leaves_behind_are_no_mistake(dida_client, function):
    assert function.enqueue().value() == "fine"
