"""How far a redo reaches: into nested workflows, into the options of a held call, and not into cancelled workflows."""

from contextlib import nullcontext, suppress

import pytest

import dida
from dida.errors import BadRequest
from tests.cli.support import dida as command

DONE = []
WORLD = {}


@pytest.fixture(autouse=True)
def d(dida_client):
    DONE.clear()
    WORLD.update(total=-30)
    return dida_client


@dida.task
def total() -> int:
    return WORLD["total"]


@dida.task
def do(what: str) -> str:
    DONE.append(what)
    return what


@dida.task
def undo(what: str) -> None:
    DONE.append(f"undo {what}")


def redo(run):
    """Fix `total`, and redo it."""
    WORLD["total"] = 30
    return run.retry(redo="total")


def test_a_confirmed_child_still_holds_the_calls_after_its_own_redone_call(d):
    @dida.flow
    async def books(flow: dida.Flow) -> None:
        cents = await flow.options(queue="inner").call(total)
        await flow.options(delay=10).call(do, f"book {cents}")

    @dida.flow
    async def parent(flow: dida.Flow) -> None:
        await flow.call(total)
        await flow.call(books)

    d.set_queue("inner")
    run = parent.enqueue()
    d.pause_queue("inner")
    redo(run)
    d.advance(100)
    assert DONE == []

    d.resume_queue("inner")
    assert (run.value(), DONE) == (None, ["book 30"])


def test_a_sleep_inside_a_finished_grandchild_counts(d):
    @dida.flow
    async def cool_off(flow: dida.Flow) -> None:
        await flow.sleep("1h")

    @dida.flow
    async def review(flow: dida.Flow) -> None:
        await flow.call(cool_off)

    @dida.flow
    async def pays(flow: dida.Flow) -> None:
        cents = await flow.call(total)
        await flow.call(review)
        await flow.call(do, f"pay {cents}")
        await flow.signal("close")

    run = pays.enqueue()
    d.advance("2h")
    with pytest.raises(BadRequest, match="so do may run at once: add --waits keep"):
        redo(run)


def test_a_held_call_gets_its_new_undo_even_if_nothing_else_changes(d):
    @dida.flow
    async def reserves(flow: dida.Flow) -> None:
        cents = await flow.call(total)
        await flow.options(queue="stock", undo=undo if cents > 0 else None).call(do, "reserve")
        raise ValueError("afterwards")

    d.set_queue("stock")
    d.pause_queue("stock")
    run = redo(reserves.enqueue())
    d.resume_queue("stock")
    assert (run.outcome().state, DONE) == ("failed", ["reserve", "undo reserve"])


def test_a_filter_does_not_revive_a_cancelled_workflow_through_its_failed_call(d, monkeypatch):
    @dida.task(retries=0)
    def declines() -> None:
        raise ValueError("declined")

    @dida.flow
    async def order(flow: dida.Flow) -> None:
        cents = await flow.call(total)
        with suppress(dida.StepFailed):
            await flow.call(declines)
        await flow.call(do, f"mail {cents}")
        await flow.signal("close")

    waiting, cancelled = order.enqueue(), order.enqueue()
    cancelled.cancel()
    WORLD["total"] = 30
    monkeypatch.setattr("dida.cli.retry.system", lambda url: nullcontext(d))
    result = command("retry", "--redo", "total", "--task", "declines", "--detach")
    assert result.exit_code == 0, result.output
    assert [run.status().phase for run in (waiting, cancelled)] == ["waiting", "cancelled"]
    assert DONE == ["mail -30", "mail -30", "mail 30"]
