"""Lists cut long texts at the end, so the reason of a failure has its exception first there."""

import pytest

import dida
from dida.console.flow_tree import load_tree, tree_lines
from dida.console.reasons import exception_first
from dida.console.tables import runs_table

REASONS = [
    (
        "boom at position 0 on w1 raised ConnectionError: mail server down",
        "ConnectionError: mail server down (boom, on w1)",
    ),
    ("shop.tasks.pay at position 12 on gpu-1 raised KeyError", "KeyError (shop.tasks.pay, on gpu-1)"),
    ("Add at position 0 on w1 failed: no-such-record: nobody", "no-such-record: nobody (Add, on w1)"),
    (
        "a at position 0 on w1 raised E: b at position 1 on w2\nraised F",
        "E: b at position 1 on w2\nraised F (a, on w1)",
    ),
    ("a at position 0 on w1, executed again, is not deterministic", "executed again, is not deterministic (a, on w1)"),
    ("order raised ValueError: no items", "ValueError: no items (order)"),
    ("order failed at my shop.py line 7: pay raised OSError: $1 \\1", "OSError: $1 \\1 (pay, in order)"),
    ("order failed: pay raised OSError: down", "OSError: down (pay, in order)"),
    ("order failed: no-such-run: r1", "no-such-run: r1 (order)"),
    ("cancelled, at a at position 0", "cancelled, at a at position 0"),
    ("no worker has the operator a", "no worker has the operator a"),
    ("", ""),
]


@pytest.mark.parametrize(("reason", "shown"), REASONS)
def test_the_exception_comes_first(reason, shown):
    assert exception_first(reason) == shown


@dida.operator
def boom() -> None:
    raise ConnectionError("mail server down")


@dida.flow
async def mails(flow) -> None:
    flow.on_failure(boom)
    await flow.call(boom)


def test_a_list_of_runs_shows_the_exceptions_of_real_failures(dida_client):
    for function in (boom, mails):
        assert dida_client.submit(function).outcome().reason.startswith(function.__name__)
    runs = dida_client.runs(state="failed")["runs"]
    text = "\n".join(runs_table(runs, None))
    assert "  ConnectionError: mail server down (boom, on w1)" in text
    assert "  ConnectionError: mail server down; a compensation failed" in text and "(boom, in mails)" in text
    assert all("ConnectionError" in line for line in runs_table(runs, 80)[1:])


def test_a_tree_shows_the_exception_of_a_compensation_first(dida_client):
    run = dida_client.submit(mails)
    run.outcome()
    *_, compensation = tree_lines(load_tree(run.id, lambda id, **page: dida_client.find(id).children(**page)))
    assert compensation.endswith("  ConnectionError: mail server down (boom, on w1)")


def test_a_request_is_not_called_a_signal(dida_client):
    @dida.flow
    async def asks(flow) -> None:
        await flow.gather(flow.request("add", int), flow.signal("stop", bool))

    run = dida_client.submit(asks)
    dida_client.system.durable.crash()
    status = run.status()
    assert status.waiting_for == "request add, signal stop"
    assert status["signals"] == [{"name": "add", "type": "int", "request": True}, {"name": "stop", "type": "bool"}]
    lines = tree_lines(load_tree(run.id, lambda id, **page: run.children(**page)))
    assert list(lines) == ["  ├─ request add  waiting", "  └─ signal stop  waiting"]
    with pytest.raises(dida.DidaError):
        run.ask("add", "two")
    assert "(the last request was rejected: " in run.status().waiting_for
