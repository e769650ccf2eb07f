"""A redo keeps a workflow's history, and changes only what depends on the redone call."""

import itertools
import uuid
from dataclasses import dataclass, field

import pytest

import dida
from dida.errors import BadRequest
from dida.scheduler.ledger.replay import turns
from dida.scheduler.ledger.store.rows import SUPERSEDED, Job
from dida.scheduler.ledger.workflows import flows
from tools.sweeps.workflows.system import Workers

DONE = []
WORLD = {}


@pytest.fixture(autouse=True)
def d(dida_client):
    DONE.clear()
    WORLD.clear()
    WORLD.update(total=-30, numbers=itertools.count(1), broken=set())
    dida_client.set_queue("totals")
    return dida_client


@dida.task(retries=0, queue="totals")
def total() -> int:
    if "total" in WORLD["broken"]:
        raise ValueError("total")
    return WORLD["total"]


@dida.task(retries=0)
def do(what: str) -> str:
    if what in WORLD["broken"]:
        DONE.append(f"{what} fails")
        raise ValueError(what)
    DONE.append(what)
    return what


@dida.task
def undo(what: str) -> None:
    DONE.append(f"undo {what}")


@dida.task
def next_number() -> int:
    return next(WORLD["numbers"])


def redo(run, **options):
    """Fix `total`, redo it, and forget what was done before."""
    WORLD["total"] = 30
    DONE.clear()
    return run.retry(redo="total", **options)


def child_of(d, run, name):
    return d.find(next(each["run"] for each in run.children().children if each["name"] == name))


def ledger(d):
    return d.system.durable.ledger


# --- what stays ---------------------------------------------------------------------------------


def test_a_loop_goes_on_with_its_future_rounds(d):
    @dida.flow
    async def subscription(flow: dida.Flow) -> None:
        await flow.call(total)
        while True:
            await flow.call(do, "charge")
            await flow.sleep("30d")

    run = subscription.enqueue()
    d.advance("151d")
    redo(run, waits="keep")
    assert DONE == []
    d.advance("181d")
    assert DONE == ["charge"] * 6


def test_an_expired_wait_stays_expired(d):
    @dida.flow
    async def order(flow: dida.Flow) -> None:
        await flow.call(total)
        try:
            await flow.signal("confirm", timeout="1d")
            await flow.call(do, "ship")
        except TimeoutError:
            await flow.call(do, "refund")
        await flow.sleep("30d")

    run = order.enqueue()
    d.advance("2d")
    run.signal("confirm")
    with pytest.raises(BadRequest, match="so do may run at once: add --waits keep"):
        redo(run, signals="keep")
    assert [call["operator"] for call in run.check_retry(redo="total", signals="keep", waits="keep").at_once] == ["do"]
    redo(run, signals="keep", waits="keep")
    d.advance("2d")
    assert DONE == []


@pytest.mark.parametrize("age", ["10m", "8d"])
def test_branches_keep_their_order_their_times_and_their_winners(d, age):
    @dida.flow
    async def bills(flow: dida.Flow) -> None:
        async def bill(name, delay):
            await flow.options(delay=delay).call(do, f"check {name}")
            await flow.call(do, f"{await flow.call(next_number)} to {name} at {flow.now()} with {flow.uuid()}")

        await flow.call(total)
        await flow.gather(bill("a", 5), bill("b", 1))
        await flow.first(flow.options(delay=30).call(do, "slow"), flow.options(delay=1).call(do, "fast"))
        await flow.signal("close")

    run = bills.enqueue()
    d.advance(age)
    redo(run)
    d.advance("10m")
    assert (DONE, run.status().phase) == ([], "waiting")


def test_a_patch_does_not_move_into_the_past(d):
    @dida.flow
    async def loan(flow: dida.Flow) -> None:
        await flow.call(total)
        for number in range(4):
            await flow.call(do, f"pay {number} {'new' if 'deployed' in WORLD and flow.patched('bank') else 'old'}")
            await flow.sleep("30d")

    run = loan.enqueue()
    d.advance("35d")
    WORLD["deployed"] = True
    redo(run, waits="keep")
    Workers(d.system.durable).change_leader()
    run.value()
    assert DONE == ["pay 2 new", "pay 3 new"]


def test_a_caught_failure_stays():
    @dida.flow
    async def tolerant(flow: dida.Flow) -> list:
        cents = await flow.call(total)
        (outcome,) = await flow.map(do, ["mail"], return_exceptions=True)
        await flow.signal("close")
        return [cents, type(outcome).__name__]

    WORLD["broken"].add("mail")
    run = tolerant.enqueue()
    WORLD["broken"].clear()
    redo(run).signal("close")
    assert (run.value(), DONE) == ([30, "StepFailed"], [])


@dataclass
class Receipt:
    id: uuid.UUID = field(default_factory=uuid.uuid4)


def test_an_unchanged_result_keeps_its_generated_defaults_and_its_stream():
    @dida.task
    def receipt() -> Receipt:
        return {}  # as a version without the id would

    @dida.flow
    async def files(flow: dida.Flow) -> None:
        filed = await flow.call(receipt)
        flow.emit("filed")
        await flow.call(do, str(filed.id))
        await flow.signal("close")

    run = files.enqueue()
    run.retry(redo="receipt").signal("close")
    assert [item.kind for item in run.stream()] == ["item"]
    assert len(DONE) == 1


def test_a_changed_result_replaces_the_items_that_followed_it():
    @dida.flow
    async def reports(flow: dida.Flow) -> None:
        flow.emit("begun")
        flow.emit(await flow.call(total))
        await flow.signal("close")

    run = reports.enqueue()
    redo(run).signal("close")
    assert [item.value if item.kind == "item" else item.kind for item in run.stream()] == [
        *("begun", -30, "superseded", 30)
    ]


# --- calls whose input changes ------------------------------------------------------------------


@dida.flow
async def mails(flow: dida.Flow, wrong: list[str], right: list[str]) -> list:
    names = right if await flow.call(total) > 0 else wrong
    results = await flow.map(do, names, concurrency=2, return_exceptions=True)
    while name := await flow.signal("more", str):
        await flow.call(do, name)
    return [each if isinstance(each, str) else "failed" for each in results]


@pytest.mark.parametrize(
    ("wrong", "right", "new"),
    [("abc", "bcd", "d"), ("bcd", "abc", "a"), ("abcd", "bd", ""), ("bd", "abcd", "ac"), ("abc", "cba", "")],
)
def test_a_call_that_has_moved_in_a_list_is_taken_over(wrong, right, new):
    run = mails.enqueue(list(wrong), list(right))
    redo(run).signal("more", "")
    assert run.value() == list(right)
    assert sorted(DONE) == list(new)


def test_a_failure_moves_with_its_call():
    WORLD["broken"].add("b")
    run = mails.enqueue(list("abc"), list("bcd"))
    redo(run).signal("more", "")
    assert (run.value(), DONE) == (["failed", "c", "d"], ["d"])


def test_a_replaced_call_does_not_stand_in_for_a_future_one():
    run = mails.enqueue(["a"], ["b"])
    redo(run).signal("more", "a")
    assert DONE == ["b", "a"]


def test_a_replaced_compensation_does_not_stand_in_for_a_future_one():
    @dida.flow
    async def owes(flow: dida.Flow) -> None:
        flow.on_failure(undo, str(await flow.call(total)))
        flow.on_failure(undo, await flow.signal("more", str))
        raise ValueError("declined")

    run = owes.enqueue()
    redo(run).signal("more", "-30")
    run.outcome()
    assert DONE == ["undo -30", "undo 30", "undo -30"]


def test_a_branch_that_loses_later_also_undoes_its_calls_from_before_the_redo():
    @dida.flow
    async def races(flow: dida.Flow) -> None:
        async def reserve(cents):
            await flow.options(undo=undo).call(do, f"reserve {cents}")
            await flow.signal("confirm")

        await flow.first(reserve(await flow.call(total)), flow.signal("give up"))

    run = races.enqueue()
    redo(run).signal("give up")
    assert (run.value(), sorted(DONE)) == (None, ["reserve 30", "undo reserve -30", "undo reserve 30"])


# --- waits --------------------------------------------------------------------------------------


@dida.flow
async def reminds(flow: dida.Flow, wrong: int, right: int) -> None:
    await flow.sleep(right if await flow.call(total) > 0 else wrong)
    if "quiet" not in WORLD:
        await flow.call(do, "remind")
    await flow.signal("close")
    await flow.call(do, "close")


@pytest.mark.parametrize(("wrong", "right"), [(100, 200), (200, 100)])
def test_a_changed_length_counts_from_the_old_start(d, wrong, right):
    run = reminds.enqueue(wrong, right)
    d.advance(50)
    redo(run, waits="keep")
    d.advance(right - 51)
    assert DONE == []
    d.advance(2)
    assert DONE == ["remind"]


def test_a_wait_that_has_run_out_too_early_goes_on(d):
    WORLD["quiet"] = True
    run = reminds.enqueue(10, 100)
    d.advance(50)
    redo(run, waits="keep").signal("close")
    d.advance(49)
    assert DONE == []
    d.advance(2)
    assert DONE == ["close"]


def test_it_parks_if_a_call_has_followed_a_wait_that_ran_out_too_early(d):
    run = reminds.enqueue(10, 100)
    d.advance(50)
    assert "do has succeeded after a later wait had run out" in redo(run, waits="keep").status().waiting_for


def test_a_wait_that_a_signal_has_ended_needs_no_decision_about_time():
    @dida.flow
    async def approved(flow: dida.Flow) -> int:
        await flow.sleep(0)
        cents = await flow.call(total)
        await flow.signal("approve", timeout="1d")
        await flow.first(flow.signal("confirm"), flow.sleep("1d"))
        await flow.signal("close")
        return cents

    run = approved.enqueue()
    for name in ("approve", "confirm"):
        run.signal(name)
    redo(run, signals="keep").signal("close")
    assert run.value() == 30


def test_a_wait_whose_signal_is_dropped_starts_anew(d):
    @dida.flow
    async def approved(flow: dida.Flow) -> None:
        await flow.call(total)
        await flow.call(do, await flow.first(flow.signal("approve", str), flow.sleep(100)) or "expired")
        await flow.signal("close")

    run = approved.enqueue()
    workers = Workers(d.system.durable)
    workers.leave()
    d.advance(150)
    run.signal("approve", "old")  # its timeout stays behind it
    workers.come_back()
    redo(run, signals="drop")
    d.advance(99)
    assert DONE == []
    d.advance(2)
    assert DONE == ["expired"]


@dida.flow
async def cool_off(flow: dida.Flow) -> None:
    await flow.sleep("1h")


@pytest.mark.parametrize("age", ["1m", "2h"], ids=["open", "done"])
def test_a_sleep_inside_a_later_child_counts(d, age):
    @dida.flow
    async def pays(flow: dida.Flow) -> None:
        cents = await flow.call(total)
        await flow.call(cool_off)
        await flow.call(do, f"pay {cents}")
        await flow.signal("close")

    run = pays.enqueue()
    d.advance(age)
    with pytest.raises(BadRequest, match="add --waits keep"):
        redo(run)


def test_signals_need_a_decision_if_a_later_child_is_no_longer_kept(d):
    @dida.flow
    async def review(flow: dida.Flow) -> str:
        return await flow.signal("approve", str)

    @dida.flow
    async def invoice(flow: dida.Flow) -> None:
        await flow.call(total)
        await flow.call(review)
        await flow.signal("close")

    run = invoice.enqueue()
    child_of(d, run, "review").signal("approve", "for -30")
    d.advance("8d")
    with pytest.raises(BadRequest, match=r"no longer kept.* add --signals"):
        redo(run)
    with pytest.raises(BadRequest, match="add --redo review"):
        redo(run, signals="drop")


# --- cuts ---------------------------------------------------------------------------------------


@dida.flow
async def rounds(flow: dida.Flow) -> None:
    if await flow.call(total) > 0:
        await flow.call(do, "another path")
    while True:
        await flow.sleep("30d")
        await flow.call(do, "charge")


def test_a_cut_that_would_let_old_rounds_stand_in_for_new_ones_parks(d):
    run = rounds.enqueue()
    d.advance("65d")
    status = redo(run, waits="keep").status()
    assert status.phase == "parked"
    assert "takes another path after the redo" in status.waiting_for

    WORLD["total"] = -1
    run.retry(redo="total", waits="keep")
    d.advance("30d")
    assert DONE == ["charge"]


def test_a_retry_repeats_a_redone_call_whose_failure_has_parked_the_workflow(d):
    run = rounds.enqueue()
    d.advance("65d")
    WORLD["broken"].add("total")
    assert "the new call of total has failed" in run.retry(redo="total", waits="keep").status().waiting_for
    Workers(d.system.durable).change_leader()
    assert run.retry().status().phase == "parked"
    WORLD["broken"].clear()
    assert run.retry().status().phase == "waiting"


def test_a_change_of_the_code_before_the_redone_call_parks_as_in_any_replay():
    @dida.flow
    async def changes(flow: dida.Flow) -> None:
        await flow.call(do, f"before {WORLD['total']}")
        await flow.call(total)
        await flow.signal("close")

    assert "diverged on replay" in redo(changes.enqueue()).status().waiting_for
    assert DONE == []


# --- open calls ---------------------------------------------------------------------------------


@dida.flow
async def fulfil(flow: dida.Flow, cents: int) -> None:
    await flow.options(undo=undo, delay=0).call(do, f"reserve {cents}")
    await flow.signal("go")
    await flow.call(do, f"book {cents}")


@dida.flow
async def order(flow: dida.Flow, uses_total: bool = True, key: str = "") -> None:
    cents = await flow.call(total)
    await flow.options(queue="totals", queue_key=key or None).call(fulfil, cents if uses_total else 0)


def test_an_open_child_compensates_before_its_successor_starts(d):
    d.set_queue("totals", per_key=1)
    run = order.enqueue(key="c-7")
    d.pause_queue("default")
    redo(run)
    Workers(d.system.durable).change_leader()
    assert [each["phase"] for each in run.children().children if each["name"] == "fulfil"][-1] == "compensating"
    assert "since the redo has replaced it" in run.status().waiting_for

    d.resume_queue("default")
    child_of(d, run, "fulfil").signal("go")
    assert (run.value(), DONE) == (None, ["undo reserve -30", "reserve 30", "book 30"])


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_a_later_child_starts_no_calls_until_its_input_is_confirmed(d, has_new_leader):
    run = order.enqueue(False)
    child = child_of(d, run, "fulfil")
    d.pause_queue("totals")
    redo(run)
    child.signal("go")
    if has_new_leader:
        Workers(d.system.durable).change_leader()
    assert (DONE, child.status().waiting_for) == ([], "the redo of its workflow to confirm its input")
    d.resume_queue("totals")
    assert (run.value(), DONE) == (None, ["book 0"])


@pytest.mark.parametrize("has_new_leader", [False, True])
@pytest.mark.parametrize("delay", [0, 10, 1000])
def test_a_call_that_has_not_begun_is_held_and_then_confirmed_or_withdrawn(d, delay, has_new_leader):
    @dida.flow
    async def books(flow: dida.Flow) -> None:
        cents = await flow.call(total)
        await flow.options(queue="books", delay=delay).map(do, [f"book {cents}", "index"])

    d.set_queue("books")
    d.pause_queue("books")
    run = books.enqueue()
    index = run.children().children[-1]["run"]
    d.pause_queue("totals")
    redo(run)
    d.resume_queue("books")
    if has_new_leader:
        Workers(d.system.durable).change_leader()
    d.advance(100)
    assert DONE == []

    d.resume_queue("totals")
    assert ("index" in DONE) == (delay < 100)
    assert (run.value(), sorted(DONE), d.find(index).status().phase) == (None, ["book 30", "index"], "done")


def test_a_held_call_gets_the_options_that_follow_from_the_new_result(d):
    @dida.flow
    async def closes(flow: dida.Flow) -> None:
        days = await flow.call(total)
        await flow.options(delay=f"{days}d", undo=undo if days > 3 else None).call(do, "delete")
        raise ValueError("afterwards")

    WORLD["total"] = 3
    run = redo(closes.enqueue())
    d.advance("29d")
    assert DONE == []
    assert (run.outcome().state, DONE) == ("failed", ["delete", "undo delete"])


@dida.flow
async def collect(flow: dida.Flow) -> None:
    await flow.signal("paid")


@pytest.mark.parametrize("is_key_known", [True, False])
def test_a_call_does_not_wait_for_ever_for_the_key_of_a_held_child(d, is_key_known):
    @dida.flow
    async def account(flow: dida.Flow) -> None:
        cents = await flow.call(total)
        key = "ada" if is_key_known or cents > 0 else "nobody"
        await flow.options(queue="accounts", queue_key=key).call(do, f"book {cents}")
        await flow.options(queue="accounts", queue_key="ada").call(collect)

    d.set_queue("accounts", per_key=1)
    run = account.enqueue()
    if is_key_known:
        with pytest.raises(BadRequest, match="do would wait forever for key ada in queue accounts, which collect"):
            redo(run)
    else:
        assert "would wait forever for key ada" in redo(run).outcome().reason


def test_an_input_stays_hidden_while_its_call_waits_to_be_redone(d):
    @dida.task(sensitive=True)
    def refund(card: str) -> None: ...

    @dida.flow
    async def pays(flow: dida.Flow) -> None:
        await flow.call(total)
        await flow.options(undo=refund).call(do, "SECRET")
        await flow.signal("close")

    run = pays.enqueue()
    d.pause_queue("totals")
    run.retry(redo=["total", "do"])
    assert "SECRET" not in str(run.children())


@dida.flow
async def quote(flow: dida.Flow) -> int:
    return await flow.call(total)


def test_the_plan_names_the_successful_children_that_keep_such_a_call():
    @dida.flow
    async def twice(flow: dida.Flow) -> None:
        await flow.call(total)
        await flow.call(quote)
        await flow.signal("close")

    run = twice.enqueue()
    assert [call["operator"] for call in run.check_retry(redo="total").inside] == ["quote"]
    assert run.check_retry(redo=["total", "quote"]).inside == []


def test_one_of_several_names_is_enough_unless_another_is_unknown():
    @dida.flow
    async def nested(flow: dida.Flow) -> None:
        await flow.call(quote)
        await flow.signal("close")

    run = nested.enqueue()
    assert run.check_retry(redo=["total", "quote"]).redone_total == 1
    for names in (["total"], ["totl", "quote"]):
        with pytest.raises(BadRequest, match=f"has no call of {names[0]}"):
            run.check_retry(redo=names)


def test_a_redo_in_progress_needs_no_slot_of_its_queue(d):
    @dida.flow
    async def checks(flow: dida.Flow) -> None:
        if await flow.call(total) < 0:
            raise ValueError("negative")

    d.set_queue("totals", concurrency=1)
    run = checks.options(queue="totals").enqueue()
    assert redo(run).value() is None


def test_a_cancellation_interrupts_a_redo_and_lets_the_workflow_clean_up(d):
    @dida.flow
    async def tidy(flow: dida.Flow) -> int:
        try:
            cents = await flow.call(total)
            await flow.call(do, f"mail {cents}")
            await flow.signal("close")
            return cents
        except dida.Cancelled:
            await flow.call(do, "clean up")
            raise

    run = tidy.enqueue()
    d.pause_queue("totals")
    redo(run).cancel()
    assert (run.status().phase, DONE) == ("cancelled", ["clean up"])

    d.resume_queue("totals")
    run.retry(continue_=True).signal("close")
    assert (run.value(), DONE) == (30, ["clean up", "mail 30"])


def test_a_cancellation_that_cannot_cut_the_history_leaves_the_redo_to_a_retry(d):
    run = rounds.enqueue()
    d.advance("65d")
    d.pause_queue("totals")
    run.retry(redo="total", waits="keep").cancel()
    assert run.status().phase == "cancelled"

    d.resume_queue("totals")
    DONE.clear()
    run.retry()
    d.advance("30d")
    assert DONE == ["charge"]


def test_a_workflow_is_not_upgraded_in_the_middle_of_a_redo(d):
    run = order.enqueue(False)
    d.pause_queue("totals")
    redo(run)
    assert "is being redone" in d.upgrade(run.id)[0].reason


# --- size ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("takes_another_path", [False, True])
def test_reused_results_count_once_against_the_limit(monkeypatch, takes_another_path):
    @dida.flow
    async def report(flow: dida.Flow) -> int:
        if await flow.call(total) > 0 and takes_another_path:
            await flow.call(do, "another path")
        pages = await flow.map(do, [str(number) * 10_000 for number in range(6)])
        await flow.signal("close")
        return len(pages)

    monkeypatch.setattr(flows, "MAX_HISTORY_BYTES", 100_000)
    run = report.enqueue()
    for _ in range(2):
        redo(run)
    run.signal("close")
    assert run.value() == 6


def test_the_turns_of_a_redo_carry_each_event_twice_at_most(d, monkeypatch):
    @dida.flow
    async def long(flow: dida.Flow) -> None:
        cents = await flow.call(total)
        for number in range(100):
            await flow.call(do, f"{number} {cents * (number % 2)}")
        await flow.signal("close")

    run = long.enqueue()
    paged = []
    monkeypatch.setattr(turns, "page", lambda items, first, used: paged.append(items[first:]) or items[first:])
    redo(run)
    assert len(DONE) == 50
    assert sum(map(len, paged)) <= 2 * 102


# --- what release 0.14 has left -----------------------------------------------------------------


@pytest.fixture
def superseded(d):
    """A workflow, and a child with a queue key that a redo of release 0.14 has parked."""

    @dida.flow
    async def parent(flow: dida.Flow) -> None:
        await flow.options(queue="totals", queue_key="c-7").call(fulfil, await flow.signal("cents", int))

    d.set_queue("totals", per_key=1)
    run = parent.enqueue()
    run.signal("cents", -30)
    child = child_of(d, run, "fulfil")
    jobs = ledger(d).jobs
    history, job = jobs.flows.histories[run.id], jobs.table[Job][run.id]
    history.rewrite([history.commands[0], history.events[0], *(call for _, call in history.calls())], 1)
    job.generation += 1
    jobs.table.put(job)
    jobs.flows.park(jobs.all[child.id], "was called before its workflow was redone", SUPERSEDED)
    d.system.durable.settle()
    Workers(d.system.durable).change_leader()
    DONE.clear()
    return run, child


def test_a_superseded_child_frees_its_key_and_does_not_undo_its_successor(d, superseded):
    run, old = superseded
    for resume in (old.retry, lambda: d.upgrade(old.id)):
        with pytest.raises(BadRequest, match="was called before the flow"):
            resume()
    d.upgrade(run.id)
    old.signal("go")
    run.signal("cents", 30)
    child_of(d, run, "fulfil").signal("go")
    assert (run.value(), old.status().phase, DONE) == (None, "cancelled", ["reserve 30", "book 30"])


def test_a_superseded_child_does_not_end_the_wait_for_its_workflow(d, superseded):
    run, old = superseded
    assert old.status().phase == "parked"
    with pytest.raises(dida.DidaError, match=r"timed-out: .* waiting for signal cents"):
        d.options(wait_parked=False).find(run.id).outcome(timeout=0.01)


def test_a_superseded_child_waits_for_its_key_when_it_is_called_again(d, superseded):
    run, old = superseded
    other = fulfil.options(queue="totals", queue_key="c-7").enqueue(1)
    old.signal("go")
    run.signal("cents", -30)
    assert DONE == ["reserve 1"]
    other.signal("go")
    assert (run.value(), DONE) == (None, ["reserve 1", "book 1", "book -30"])
