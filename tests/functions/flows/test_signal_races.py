"""A timeout takes effect only with the turn that sees it, so a signal that is accepted before then wins."""

from contextlib import contextmanager

import pytest

import dida
from dida.scheduler.ledger.workflows.inbox import MAX_CARRIED_SIGNALS
from tools.sweeps.workflows.system import Workers

SEEN = []


@pytest.fixture(autouse=True)
def d(dida_client):
    SEEN.clear()
    return dida_client


@contextmanager
def away(d):
    """Keep the worker from taking turns during the block."""
    workers = Workers(d.system.durable)
    workers.leave()
    yield
    workers.come_back()


@contextmanager
def during_turns(d, *actions):
    """Call one action while each of the next turns is on its way back to the leader."""
    scheduler, left = d.system.durable, list(actions)
    take_turn = scheduler.take_turn

    def slow(turn):
        reply = take_turn(turn)
        if left and any(event.kind == "timeout" for event in turn.events):
            left.pop(0)()
        return reply

    scheduler.take_turn = slow
    yield
    del scheduler.take_turn


@dida.task
def note(what: str) -> None:
    SEEN.append(what)


@dida.task(atomic=True)
def count(ctx: dida.Context, what: str) -> None:
    ctx.state.update(what, int, lambda number: number + 1, default=0)


@dida.flow
async def order(flow: dida.Flow) -> str:
    try:
        word = await flow.signal("approve", str, timeout="1d")
    except TimeoutError:
        word = "expired"
    flow.emit(word)
    await flow.call(note, word)
    return word


@dida.flow
async def race(flow: dida.Flow) -> str:
    return await flow.first(flow.sleep("1d"), flow.signal("reject", str), flow.signal(name="approve")) or "expired"


@pytest.mark.parametrize("has_new_leader", [False, True])
@pytest.mark.parametrize("workflow", [order, race])
def test_an_approval_counts_while_no_worker_has_seen_the_timeout(d, workflow, has_new_leader):
    run = workflow.enqueue()
    workers = Workers(d.system.durable)
    workers.leave()
    d.advance("2d")
    if has_new_leader:
        workers.change_leader()
    run.signal("approve", "late")
    if has_new_leader:
        workers.change_leader()
    workers.come_back()
    assert run.value() == "late"


def test_a_turn_that_has_seen_the_timeout_is_discarded_with_its_outputs(d):
    run = order.enqueue()
    with during_turns(d, lambda: run.signal("approve", "just in time")):
        d.advance("1d")
    assert run.value() == "just in time"
    assert SEEN == [item.value for item in run.stream()] == ["just in time"]


def test_a_committed_timeout_stands(d):
    @dida.flow
    async def waits_on(flow: dida.Flow) -> list:
        first = await flow.first(flow.signal("approve", str), flow.sleep("1d"))
        await flow.sleep("1d")
        return [first, await flow.signal("approve", str)]

    run = waits_on.enqueue()
    d.advance("25h")
    Workers(d.system.durable).change_leader()
    run.signal("approve", "late")
    assert run.value() == [None, "late"]


def test_a_timeout_stands_once_a_part_of_its_commands_is_recorded(d):
    @dida.flow
    async def fans_out(flow: dida.Flow) -> str:
        word = await flow.first(flow.signal("approve", str), flow.sleep("1d"))
        await flow.gather(*(flow.sleep(1) for _ in range(1500)))
        return word or "expired"

    run = fans_out.enqueue()
    workers, scheduler = Workers(d.system.durable), d.system.durable
    with during_turns(d, workers.leave):
        d.advance("1d")
    assert 1000 <= len(scheduler.ledger.jobs.flows.histories[run.id].commands) < 1500
    workers.change_leader()
    run.signal("approve", "late")
    workers.come_back()
    assert run.value() == "expired"


@dida.flow
async def bid(flow: dida.Flow) -> int:
    return await flow.first(flow.signal("bid", int), flow.sleep("1d")) or 0


def test_a_valid_signal_behind_an_invalid_one_counts(d):
    run = bid.enqueue()
    with away(d):
        d.advance("2d")
        run.signal("bid", "invalid")
        run.signal("bid", 7)
    assert run.value() == 7


def test_invalid_signals_discard_at_most_one_turn(d):
    run = bid.enqueue()
    with during_turns(d, *[lambda: run.signal("bid", "invalid")] * 50):
        d.advance("1d")
    assert run.value() == 0
    assert len(d.system.durable.ledger.jobs.history_of(run.id).signals) == 2


def test_signals_do_not_postpone_another_deadline(d):
    @dida.flow
    async def collects(flow: dida.Flow) -> list:
        events = []

        async def collect():
            while True:
                events.append(await flow.signal("event", int, timeout="2h"))

        await flow.first(collect(), flow.sleep("1h"))
        return events

    run = collects.enqueue()
    run.signal("event", 1)
    with away(d):
        d.advance("3h")
        run.signal("event", 2)
    assert run.value() == [1]


@pytest.mark.parametrize(("value", "winner"), [(7, 7), ("invalid", None)])
def test_a_late_signal_does_not_let_a_late_call_beat_the_timeout(d, value, winner):
    @dida.task
    def quote() -> str:
        return "too late"

    @dida.flow
    async def three(flow: dida.Flow):
        return await flow.first(flow.signal("abort", int), flow.sleep(60), flow.options(delay=100).call(quote))

    run = three.enqueue()
    with away(d):
        d.advance(600)
        run.signal("abort", value)
        Workers(d.system.durable).change_leader()
    assert run.value() == winner


def test_a_late_signal_does_not_beat_a_later_deadline(d):
    @dida.flow
    async def nested(flow: dida.Flow):
        async def inner():
            return await flow.first(flow.signal("event", int), flow.sleep("1h"))

        async def outer():
            await flow.sleep("2h")
            return "deadline"

        return await flow.first(inner(), outer())

    run = nested.enqueue()
    with away(d):
        d.advance("3h")
        run.signal("event", 2)
    assert run.value() == "deadline"


def test_a_timeout_yields_only_to_its_own_signal(d):
    @dida.flow
    async def other(flow: dida.Flow) -> str:
        try:
            return await flow.first(flow.signal("a", str, timeout="1h"), flow.signal("b", str))
        except TimeoutError:
            return "expired"

    run = other.enqueue()
    with away(d):
        d.advance("2h")
        run.signal("b", "late")
    assert run.value() == "expired"


def test_each_of_several_timeouts_yields_to_its_signal(d):
    @dida.flow
    async def several(flow: dida.Flow) -> list:
        waits = (flow.signal(name, str, timeout=seconds) for name, seconds in [("a", 10), ("b", 20), ("c", 30)])
        return [str(each) for each in await flow.gather(*waits, return_exceptions=True)]

    run = several.enqueue()
    with away(d):
        d.advance(60)
        run.signal("a", "A")
        run.signal("c", "C")
    assert run.value() == ["A", "no signal b within 20 s", "C"]


def test_a_signal_wins_from_behind_a_backlog_of_others(d):
    @dida.flow
    async def restarts(flow: dida.Flow, is_first: bool = True) -> str:
        if is_first:
            await flow.sleep(1)
            flow.restart(False)
        return await flow.first(flow.signal("approve", str), flow.sleep("1d")) or "expired"

    run = restarts.enqueue()
    for number in range(MAX_CARRIED_SIGNALS + 1):
        run.signal("unread", number)
    d.advance(2)
    with away(d):
        d.advance("2d")
        run.signal("approve", "late")
    assert run.value() == "late"


def test_the_atomic_steps_of_a_discarded_turn_change_nothing(d):
    @dida.flow
    async def counts(flow: dida.Flow) -> None:
        word = await flow.first(flow.signal("approve", str), flow.sleep("1d"))
        await flow.call(count, word or "expired")

    run = counts.enqueue()
    with during_turns(d, lambda: run.signal("approve", "approved")):
        d.advance("1d")
    run.value()
    assert [d.state.get(key, int, default=0) for key in ("approved", "expired")] == [1, 0]
