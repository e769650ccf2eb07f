"""`retry(redo=...)` repeats the calls whose results were wrong, and only what depends on them."""

from collections import Counter
from contextlib import suppress

import pytest

import dida
import dida.client.lowlevel
from dida.errors import BadRequest
from dida.scheduler.ledger.workflows.inbox import MAX_CARRIED_SIGNALS
from tests.functions.support import accepted

CALLS = Counter()
KEYS = []
BUGS = set()


@pytest.fixture(autouse=True)
def d(dida_client):
    CALLS.clear()
    KEYS.clear()
    BUGS.clear()
    BUGS.add("sign")
    return dida_client


@dida.task(retries=0)
def note(what: str) -> str:
    CALLS[what] += 1
    if what in BUGS:
        raise ValueError(what)
    return what


@dida.task
def total(ctx: dida.Context) -> int:
    CALLS["total"] += 1
    KEYS.append(ctx.idempotency_key)
    return -30 if "sign" in BUGS else 30


@dida.task(retries=0)
def book(cents: int) -> int:
    if cents < 0:
        raise ValueError("negative")
    return cents


@dida.flow
async def invoice(flow: dida.Flow) -> int:
    await flow.map(note, ["page 1", "page 2"])
    cents = await flow.call(total)
    await flow.gather(flow.call(note, f"mail {cents}"), flow.call(note, "index"))
    return await flow.call(book, cents)


@dida.flow
async def approved(flow: dida.Flow, pause: float = 0) -> list:
    await flow.signal("start")
    cents = await flow.options(undo=refund).call(total)
    flow.on_failure(note, "release")
    if pause:
        await flow.sleep(pause)
    word = await flow.signal("approve", str)
    if word == "no":
        raise ValueError("declined")
    return [cents, word]


@dida.task
def refund() -> None:
    CALLS["refund"] += 1


def started(pause=0):
    run = approved.enqueue(pause)
    run.signal("start")
    return run


def test_only_the_wrong_call_and_those_with_another_input_run_again():
    run = invoice.enqueue()
    assert "negative" in run.outcome().reason
    BUGS.clear()

    plan = run.check_retry(redo="total")
    assert [call["operator"] for call in plan.redone] == ["total"]
    assert [call["operator"] for call in plan.later] == ["note", "note", "book"]
    assert CALLS["total"] == 1

    assert run.retry(redo="total").value() == 30
    assert CALLS == {"page 1": 1, "page 2": 1, "index": 1, "total": 2, "mail -30": 1, "mail 30": 1}
    assert len(set(KEYS)) == 2
    earlier = [(each["name"], each.get("output")) for each in run.children().children if each.get("before_retry")]
    assert sorted(earlier, key=str) == [("book", None), ("note", "mail -30"), ("total", "-30")]


def test_several_tasks_are_redone_together():
    run = invoice.enqueue()
    run.outcome()
    BUGS.clear()
    assert run.retry(redo=["note", "total"]).value() == 30
    assert (CALLS["page 1"], CALLS["index"]) == (2, 2)


def test_a_waiting_workflow_is_redone_once_for_each_key(d):
    run = started()
    BUGS.clear()
    request = dida.client.calls.RetryOptions(False, False, "total", None).request(run.id, False, "key")
    for _ in range(2):
        dida.client.lowlevel.ask_leader(d, request)
    run.signal("approve", "yes")
    assert (run.value(), CALLS["total"]) == ([30, "yes"], 2)


def test_a_cancelled_workflow_is_redone():
    @dida.flow
    async def waits(flow: dida.Flow) -> int:
        cents = await flow.call(total)
        await flow.signal("go")
        return cents

    run = waits.enqueue()
    run.cancel()
    BUGS.clear()
    run.retry(redo="total").signal("go")
    assert run.value() == 30


def test_effects_stay_and_an_identical_compensation_is_registered_once():
    run = started()
    run.retry(redo="total")
    run.retry(redo="total")
    assert CALLS == {"total": 3}
    run.signal("approve", "no")
    run.outcome()
    assert CALLS == {"total": 3, "refund": 3, "release": 1}


def test_a_compensation_stays_registered_once_after_a_redo_that_did_not_reach_it():
    @dida.flow
    async def reserves(flow: dida.Flow) -> None:
        if await flow.call(total) > 0:
            await flow.signal("never")
        flow.on_failure(note, "release")
        await flow.signal("give up")
        raise ValueError("declined")

    run = reserves.enqueue()
    BUGS.clear()
    run.retry(redo="total")
    BUGS.add("sign")
    run.retry(redo="total").signal("give up")
    assert "declined" in run.outcome().reason
    assert CALLS == {"total": 3, "release": 1}


def test_a_redo_parks_rather_than_cut_off_a_compensated_call():
    @dida.flow
    async def races(flow: dida.Flow) -> None:
        if await flow.call(total) > 0:
            await flow.call(book, 0)
        await flow.first(flow.call(note, "wins"), flow.options(undo=note).call(note, "loses"))
        await flow.signal("never")

    run = races.enqueue()
    assert CALLS["loses"] == 2  # the call, and its compensation
    assert run.retry(redo="total").status().phase == "waiting"
    BUGS.clear()
    status = run.retry(redo="total").status()
    assert status.phase == "parked"
    assert "a later call was compensated" in status.waiting_for
    assert CALLS == {"total": 3, "wins": 1, "loses": 2}


def test_a_sleep_goes_on_but_only_on_request(d):
    run = started(pause=100)
    d.advance(90)
    with pytest.raises(BadRequest, match=r"has begun a sleep or a timeout .*: add --waits keep"):
        run.retry(redo="total")
    assert CALLS["total"] == 1

    run.retry(redo="total", waits="keep").signal("approve", "yes")
    d.advance(9)
    assert run.status().phase == "waiting"
    d.advance(2)
    assert run.status().phase == "done"


def test_an_approval_counts_for_a_new_sum_only_on_request():
    run = started(pause=100)
    run.signal("approve", "old", key="first")
    BUGS.clear()
    with pytest.raises(BadRequest, match=r"has received approve since .* --signals drop"):
        run.retry(redo="total")

    run.retry(redo="total", signals="keep", waits="keep")
    with pytest.raises(BadRequest, match="has received approve since"):
        run.retry(redo="total")
    assert run.value() == [30, "old"]


@dida.flow
async def approved_then_booked(flow: dida.Flow) -> list:
    cents = await flow.call(total)
    word = await flow.signal("approve", str)
    return [await flow.call(book, cents), word]


@pytest.mark.parametrize("is_read", [True, False])
def test_a_dropped_approval_is_awaited_again_and_its_key_stays_used(is_read):
    run = approved_then_booked.enqueue() if is_read else started(pause=100)
    run.signal("approve", "old", key="first")
    BUGS.clear()
    assert run.check_retry(redo="total", signals="drop", waits="keep").dropped_signals == 1
    run.retry(redo="total", signals="drop", waits="keep")
    run.signal("approve", "old", key="first")
    run.signal("approve", "new")
    assert run.value() == [30, "new"]


@pytest.mark.parametrize("are_read", [False, True], ids=["unread", "read"])
@pytest.mark.parametrize("count", [1, MAX_CARRIED_SIGNALS + 1], ids=["in the history", "in the inbox"])
def test_signals_from_before_the_redone_call_are_not_dropped(d, count, are_read):
    @dida.flow
    async def collects(flow: dida.Flow, is_first: bool = True) -> list:
        await flow.sleep(10)
        if is_first:
            flow.restart(False)
        cents = await flow.call(total)
        await flow.sleep(100)
        items = [await flow.signal("item", int) for _ in range(count)]
        await flow.sleep(1000)
        return [cents, items, await flow.signal("approve", str)]

    run = collects.enqueue()
    for number in range(count):
        run.signal("item", number)
    d.advance(200 if are_read else 30)
    run.signal("approve", "old")
    BUGS.clear()
    run.retry(redo="total", signals="drop", waits="keep").signal("approve", "new")
    assert run.value() == [30, list(range(count)), "new"]


@dida.flow
async def ask(flow: dida.Flow, cents: int) -> str:
    return await flow.signal("approve", str)


@dida.flow
async def asks_a_child(flow: dida.Flow, names_sum: bool) -> list:
    cents = await flow.call(total)
    if cents > 0:
        await flow.call(note, "one more command")
    word = await flow.call(ask, cents if names_sum else 0)
    return [await flow.call(book, cents), word]


def children_of(d, run, name):
    return [d.find(each["run"]) for each in run.children().children if each["name"] == name]


def test_an_open_child_with_the_same_input_goes_on(d):
    run = asks_a_child.enqueue(False)
    BUGS.clear()
    run.retry(redo="total")
    (child,) = children_of(d, run, "ask")
    child.signal("approve", "yes")
    assert run.value() == [30, "yes"]


def test_an_open_child_with_the_wrong_input_is_cancelled(d):
    run = asks_a_child.enqueue(True)
    BUGS.clear()
    run.retry(redo="total")
    new, old = children_of(d, run, "ask")
    assert old.status().phase == "cancelled"
    new.signal("approve", "yes")
    assert run.value() == [30, "yes"]


def test_an_approval_inside_a_successful_child_is_dropped_only_with_that_child(d):
    run = asks_a_child.enqueue(False)
    children_of(d, run, "ask")[0].signal("approve", "old")
    BUGS.clear()
    with pytest.raises(BadRequest, match="has received approve since"):
        run.retry(redo="total")
    with pytest.raises(BadRequest, match="add --redo ask"):
        run.retry(redo="total", signals="drop")

    run.retry(redo=["total", "ask"], signals="drop")
    children_of(d, run, "ask")[0].signal("approve", "new")
    assert run.value() == [30, "new"]


@dida.flow
async def outer(flow: dida.Flow, inner: str, catches: bool = False) -> object:
    await flow.call(note, "before")
    try:
        return await flow.call(inner)
    except dida.StepFailed:
        if not catches:
            raise
        return await flow.signal("give up")


@pytest.mark.parametrize("catches", [False, True])
def test_a_call_in_a_failed_child_is_redone(d, catches):
    d.system.catalog.add([invoice])
    run = outer.enqueue("invoice", catches)
    BUGS.clear()
    assert run.retry(redo="total").value() == 30
    assert (CALLS["before"], CALLS["page 1"], CALLS["total"]) == (1, 1, 2)


def test_a_call_in_an_open_child_is_redone(d):
    d.system.catalog.add([approved_then_booked])
    run = outer.enqueue("approved_then_booked")
    BUGS.clear()
    run.retry(redo="total")
    (child,) = children_of(d, run, "approved_then_booked")
    child.signal("approve", "yes")
    assert run.value() == [30, "yes"]


def test_an_approval_inside_a_failed_child_needs_a_decision_too(d):
    d.system.catalog.add([approved_then_booked])
    run = outer.enqueue("approved_then_booked")
    (child,) = children_of(d, run, "approved_then_booked")
    child.signal("approve", "old")
    BUGS.clear()
    with pytest.raises(BadRequest, match="has received approve since"):
        run.retry(redo="total")

    run.retry(redo="total", signals="drop")
    child.signal("approve", "new")
    assert run.value() == [30, "new"]


@dida.flow
async def summing(flow: dida.Flow) -> int:
    return await flow.call(total)


def test_a_successful_child_is_one_call():
    @dida.flow
    async def parent(flow: dida.Flow) -> int:
        return await flow.call(book, await flow.call(summing))

    run = parent.enqueue()
    BUGS.clear()
    with pytest.raises(BadRequest, match=r"no call of total .* name that workflow"):
        run.retry(redo="total")
    assert run.retry(redo="summing").value() == 30


def test_a_child_that_has_cleaned_up_is_not_resumed_unasked():
    @dida.flow
    async def tidy(flow: dida.Flow) -> None:
        await flow.call(note, "reserve")
        try:
            await flow.call(note, "ship")
        except dida.StepFailed:
            await flow.call(note, "release")
            raise

    @dida.flow
    async def parent(flow: dida.Flow) -> int:
        cents = await flow.call(total)
        if cents > 0:
            await flow.call(note, "another path")
        with suppress(dida.StepFailed):
            await flow.call(tidy)
        return await flow.call(book, cents)

    BUGS.add("ship")
    run = parent.enqueue()
    BUGS.clear()
    assert "tidy has failed, and has compensated or cleaned up" in run.retry(redo="total").status().waiting_for
    assert CALLS["reserve"] == 1
    assert run.retry(fresh=True).value() == 30
    assert CALLS["reserve"] == 2


def test_calls_from_before_a_restart_are_not_redone():
    @dida.flow
    async def looping(flow: dida.Flow, is_first: bool = True) -> None:
        if is_first:
            await flow.call(total)
            flow.restart(False)
        await flow.signal("never")

    with pytest.raises(BadRequest, match="no call of total"):
        looping.enqueue().retry(redo="total")


def test_what_cannot_be_redone_is_refused_and_unchanged(d):
    def refusal(run, **options):
        phase = run.status().phase
        with pytest.raises(BadRequest) as caught:
            run.retry(**{"redo": "total"} | options)
        assert run.status().phase == phase
        return str(caught.value)

    assert "is done" in refusal(summing.enqueue())
    assert "not in a workflow" in refusal(book.enqueue(-1))
    assert "not a workflow" in refusal(d.options(durable=False).submit(book, -1))
    assert "no call of totl" in refusal(invoice.enqueue(), redo=["total", "totl"])
    assert "only with redo" in refusal(invoice.enqueue(), redo=(), signals="keep")
    assert "only with redo" in refusal(invoice.enqueue(), redo=(), waits="keep")
    assert "choose from" in refusal(invoice.enqueue(), signals="maybe")

    (compensated := started()).signal("approve", "no")
    assert "was compensated" in refusal(compensated)

    parent = asks_a_child.enqueue(True)
    assert "redo that" in refusal(children_of(d, parent, "ask")[0])

    @dida.task(retries=1, backoff=60)
    def flaky() -> None:
        raise ValueError("try later")

    @dida.flow
    async def busy(flow: dida.Flow) -> None:
        await flow.call(total)
        await flow.call(flaky)

    assert "is waiting: redo run" in refusal(busy.enqueue())


def test_it_is_refused_until_the_format_is_in_use(d):
    run = invoice.enqueue()
    with accepted(d, is_old=True), pytest.raises(BadRequest, match="format 9"):
        run.retry(redo="total")


def test_the_run_under_the_key_of_a_deleted_one_is_gone_until_a_stated_time(d):
    send = invoice.options(key="invoice-7").enqueue
    d.delete_runs(send().id)
    again = send()
    for read in (again.value, again.status, d.find(again.id).outcome):
        with pytest.raises(dida.errors.NoSuchRun, match=r"is gone, and its idempotency key is held until 2026-01-02T"):
            read()
