"""After a recovery, a flow's call has its earlier idempotency key only if it is the same call."""

import pytest

import dida

SEEN = []


@dida.operator
def pay(ctx, name: str) -> None:
    SEEN.append(ctx.idempotency_key)
    if ctx.state.get("broken", bool, default=False):
        raise ValueError("the bank is down")


@dida.operator
def refund(ctx, name: str) -> None:
    SEEN.append(ctx.idempotency_key)


@dida.operator
def idle(name: str) -> None:
    pass


@dida.flow
async def inner(flow, name: str) -> None:
    await flow.call(pay, name)


@dida.flow
async def order(flow, path: str) -> None:
    name = await flow.signal("name", str)
    chosen = pay if name == "Ada" else refund
    if path == "input":
        await flow.call(pay, name)
    elif path == "long input":
        await flow.call(pay, "x" * 2_000_000 + name)
    elif path == "operator":
        await flow.call(chosen, "")
    elif path == "child flow":
        await flow.call(inner, name)
    elif path == "attached turn":
        for _ in range(10):
            await flow.call(idle, "")
        await flow.call(pay, name)
    elif path == "undo input":
        await flow.options(undo=refund).call(idle, name)
    elif path == "undo operator":
        await flow.options(undo=chosen).call(idle, "")
    else:
        flow.on_failure(refund, name)
    raise ValueError("run the compensations")


def keys_after_recoveries(d, run, names):
    """Send each name to a flow that is restored to its present state, and return the keys that its steps see."""
    scheduler = d.system.durable
    backup = dict(scheduler.records)
    keys = []
    for name in names:
        scheduler.records.clear()
        scheduler.records.update(backup)
        scheduler.crash()
        SEEN.clear()
        run.signal("name", name)
        scheduler.settle()
        keys.append(SEEN[0])
    return keys


PATHS = ["input", "long input", "operator", "child flow", "attached turn", "undo input", "undo operator", "on_failure"]


@pytest.mark.parametrize("path", PATHS)
def test_the_key_depends_on_the_operator_and_its_input(d, path):
    ada, bob, ada_again = keys_after_recoveries(d, d.submit(order, path), ["Ada", "Bob", "Ada"])
    assert ada == ada_again != bob


@pytest.mark.parametrize("path", ["input", "child flow", "undo operator", "on_failure"])
def test_a_flow_that_was_submitted_before_the_upgrade_keeps_its_keys(d, path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("dida.scheduler.ledger.life.transitions.BY_CONTENT", 0)  # as in the rows from before format 5
        run = d.submit(order, path)
    ada, bob = keys_after_recoveries(d, run, ["Ada", "Bob"])
    assert ada == bob


@pytest.mark.parametrize("fresh", [False, True])
def test_a_retried_call_keeps_its_key(d, fresh):
    SEEN.clear()
    d.state.set("broken", True)
    run = d.submit(inner, "Ada")
    assert run.outcome().state == "failed"
    d.state.set("broken", False)
    run.retry(fresh=fresh)
    run.value()
    first, second = SEEN
    assert first == second
