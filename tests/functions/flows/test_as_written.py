"""A flow does what its Python says, or a warning names the line."""

from contextlib import suppress
from datetime import UTC, datetime, timedelta

import pytest

import dida
from dida.protocols.wire.flows import Event
from dida.scheduler.ledger.ended.retention import KEY_AGE, MAX_AGE
from dida.scheduler.ledger.store.rows import HeldSignal
from dida.scheduler.ledger.store.table import Table
from tests.support.flows import do, echo, log, reason, undo


def test_calls_that_are_awaited_later_or_lose_a_race_get_none(d):
    @dida.flow
    async def later(flow) -> str:
        async def ready():
            return "now"

        call = flow.call(echo, "a")
        await flow.sleep(1)
        return await flow.first(ready(), flow.sleep(1)) + await call

    assert d.call(later) == "nowa"


@pytest.mark.parametrize(("sent", "expected"), [("wa", "w"), ("aw", "a"), ("xyaw", ["x", "y"]), ("xway", "w")])
def test_the_signal_that_arrived_first_wins(d, sent, expected):
    @dida.flow
    async def decide(flow):
        await flow.signal("go")
        both = flow.gather(flow.signal("x", str), flow.signal("y", str))
        return await flow.first(flow.signal("a", str), flow.signal("w", str), both)

    run = d.submit(decide)
    for name in (*sent, "go"):
        run.signal(name, name)
    assert run.value() == expected


def test_each_signal_name_has_its_own_keys(d):
    @dida.flow
    async def track(flow, seen: str = "") -> str:
        if len(seen) < 3:
            flow.restart(seen + await flow.first(flow.signal("paid", str), flow.signal("shipped", str)))
        return seen

    run = d.submit(track)
    for name, value in [("paid", "a"), ("shipped", "b")] * 2:
        run.signal(name, value, key="order-7")
    run.signal("paid", "c")
    assert run.value() == "abc"


@pytest.mark.parametrize("by_undo", [True, False])
def test_a_compensation_waits_for_its_queue_key_and_its_delay(d, by_undo):
    @dida.flow
    async def holder(flow) -> None:
        await flow.signal("end")

    @dida.flow
    async def saga(flow) -> None:
        keyed = flow.options(queue="accounts", queue_key="a1", delay=60)
        if by_undo:
            await keyed.options(undo=undo).call(do, "a")
        else:
            await flow.call(do, "a")
            keyed.on_failure(undo, "a")
        await flow.signal("fail")
        raise dida.NonRetryable("no")

    def compensation():
        return d.find(run.children().children[-1]["run"]).status().waiting_for

    d.set_queue("accounts", per_key=1)
    run = d.submit(saga)
    d.advance(61)
    other = d.options(queue="accounts", queue_key="a1").submit(holder)
    run.signal("fail")
    assert compensation().startswith("its delay")
    d.advance(61)
    assert compensation() == "key a1 in queue accounts"
    other.signal("end")
    assert log(d) == ["a", "-a"]


def test_a_compensation_does_not_wait_for_the_key_of_its_own_flow(d):
    @dida.flow
    async def saga(flow) -> None:
        flow.options(queue="accounts", queue_key="a1").on_failure(undo, "a")
        raise dida.NonRetryable("no")

    d.set_queue("accounts", per_key=1)
    reason(d.options(queue="accounts", queue_key="a1").submit(saga))
    assert log(d) == ["-a"]


def test_a_scheduled_run_knows_the_time_that_it_stands_for(d):
    seen = []

    @dida.operator
    def report(ctx) -> datetime | None:
        return ctx.scheduled_at

    @dida.flow
    async def nightly(flow) -> None:
        seen.append((await flow.options(delay=600).call(report), flow.scheduled_at))

    d.set_schedule("nightly", "", [nightly], cron="0 3 * * *")
    due = datetime.fromisoformat(d.schedules()[0].next[0]).astimezone(UTC)
    d.advance(timedelta(days=1, minutes=20))
    assert (seen[0], d.call(report)) == ((due, due), None)


@pytest.mark.parametrize("items", [range(163_000, 330_000), iter(int, 1)])
def test_a_map_that_cannot_fit_is_refused_before_its_first_call(dida_client, items):
    @dida.flow
    async def large(flow) -> None:
        await flow.map(do, items)

    run = dida_client.submit(large)
    assert "too many for the flow's history" in reason(run)
    assert run.children().total == 0


@pytest.mark.slow
def test_a_backlog_of_signals_is_read_in_order_and_in_linear_time(d, monkeypatch):
    @dida.flow
    async def drain(flow, count: int, seen: int = -1) -> None:
        if seen < 0:
            await flow.signal("go")
        else:
            assert await flow.first(flow.signal("0", int), flow.signal("1", int)) == seen
        if seen + 1 < count:
            flow.restart(count, seen + 1)

    def written(count):
        def counting(table):
            writes, effects = flush(table)
            sizes.append(sum(text.count('"e","signal"') for text in writes.values() if text))
            return writes, effects

        run, sizes = d.submit(drain, count), []
        for n in range(count):
            run.signal(str(n % 3 % 2), n, key=f"k{n}")
        monkeypatch.setattr(Table, "flush", counting)
        run.signal("go")
        run.value()
        return sum(sizes)

    flush = Table.flush
    assert written(100) <= 2 * 100 + 1
    assert not d.system.durable.ledger.table[HeldSignal]


def test_held_signals_are_shown_count_once_and_go_with_their_run(d):
    @dida.flow
    async def idle(flow, again: bool) -> int:
        await flow.signal("go")
        if again:
            flow.restart(False)
        return await flow.signal("n", int) + await flow.signal("last", int)

    run = d.submit(idle, True)
    for n in range(30):
        run.signal("n", n + 1, key=f"k{n}")
    run.signal("go")
    run.signal("last", 100, key="k0")
    run.signal("n", 0, key="k0")
    assert run.children()["unread"] == ["n", "last"]
    run.signal("go")
    assert (run.value(), len(d.system.durable.ledger.table[HeldSignal])) == (101, 29)
    d.advance(MAX_AGE + 1)
    assert not d.system.durable.ledger.table[HeldSignal]


def test_an_expired_key_starts_a_new_run_with_a_new_id(dida_client):
    keyed = dida_client.options(key="nightly", durable=True)
    first = keyed.submit(do, "a")
    assert keyed.submit(do, "a").id == first.id
    dida_client.advance(MAX_AGE + KEY_AGE + 1)
    assert keyed.submit(do, "a").id != first.id
    assert log(dida_client) == ["a", "a"]


def test_a_history_from_before_these_rules_keeps_its_order_of_signals():
    @dida.flow
    async def decide(flow) -> str:
        await flow.sleep(1)
        return await flow.first(flow.signal("a", str), flow.signal("w", str))

    def output(semantics):
        signals = [Event("signal", 0, -1, name, name, name) for name in "wa"]
        events = [Event("start", 0, semantics=semantics), *signals, Event("timeout", 1, 0)]
        return decide.__dida__.replay("r1", "").turn(events).commands[-1].value

    assert (output(0), output(1)) == ("a", "w")


@pytest.mark.parametrize("backlog", [5, 30])
def test_a_signal_from_before_a_restart_beats_a_timeout(d, backlog):
    @dida.flow
    async def drain(flow, first: bool = True) -> list[int]:
        if first:
            await flow.signal("go")
            flow.restart(False)
        read = await flow.gather(flow.signal("a", int, timeout=0), flow.signal("b", int, timeout=0))
        with suppress(TimeoutError):
            while True:
                read.append(await flow.signal("a", int, timeout=0))
        return read

    run = d.submit(drain)
    for number in range(backlog):
        run.signal("a", "mistyped" if number == 2 else number)
    run.signal("b", -1)
    run.signal("go")
    assert run.value() == [0, -1, 1, *range(3, backlog)]


def test_compensations_that_need_each_others_keys_still_run(d):
    @dida.flow
    async def transfer(flow, to: str) -> None:
        flow.options(queue="accounts", queue_key=to).on_failure(do, to)
        await flow.signal("go")
        raise RuntimeError

    d.set_queue("accounts", per_key=1)
    runs = [d.options(queue="accounts", queue_key=key).submit(transfer, to) for key, to in ("ab", "bc", "ca")]
    for run in runs:
        run.signal("go")
    assert [run.status().phase for run in runs] == ["failed"] * 3
    assert log(d) == list("acb")


def test_a_delayed_compensation_of_a_loser_keeps_its_place(d):
    @dida.flow
    async def loser(flow) -> None:
        flow.on_failure(do, "older")
        flow.options(delay=60).on_failure(do, "newer")

    @dida.flow
    async def race(flow) -> None:
        async def slow() -> None:
            await flow.call(loser)
            await flow.sleep(100)

        await flow.first(slow(), flow.sleep(5))
        await flow.sleep(500)

    d.call(race)
    assert log(d) == ["newer", "older"]


def test_held_signals_of_a_run_that_an_older_leader_has_dropped_are_removed(d):
    durable = d.system.durable
    durable.ledger.table.put(HeldSignal("gone/1", Event("signal", 0.0, name="a", id="x")))
    d.call(do, "first")
    d.options(durable=True).call(do, "second")
    durable.crash()
    assert not durable.ledger.table[HeldSignal]
