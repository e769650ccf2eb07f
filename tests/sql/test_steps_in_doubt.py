"""No decorator, deployment or way of discarding a run gets around an SQL step's receipt."""

import pytest
from celery.worker.request import Request

import dida
from dida.sql.errors import Failure
from dida.sql.receipts import Receipt
from tests.sql.support import settling
from tests.sql.support.settling import die, either_way, once, raising

pytestmark = once
bank = settling.bank
send = settling.send


@pytest.fixture
def app(send):
    return send.func.__self__.app


def test_a_decorator_that_hides_the_transaction_is_refused(bank, app, caplog):
    def logged(function):
        def wrapper(*args, **kwargs):
            return function(*args, **kwargs)

        return wrapper

    helper = bank.function()
    with pytest.raises(TypeError, match=r"credit.*functools\.wraps"):
        dida.operator(logged(logged(helper)))
    task = app.task(logged(helper), name="other", shared=False, lazy=False, autoretry_for=(KeyError,))
    with pytest.raises(TypeError, match=r"credit.*functools\.wraps"):
        bank.d.submit(task, 5)

    @dida.operator
    def calls_directly() -> int:
        return helper(1) + helper(2)

    assert bank.d.submit(calls_directly).value() == 3
    assert "credit has no receipt" in caplog.text


def test_an_outage_spends_no_automatic_retries(bank, app, monkeypatch):
    options = {"autoretry_for": (Exception,), "max_retries": 1, "default_retry_delay": 1}
    credit = app.task(bank.function(), name="other", shared=False, lazy=False, **options)
    with monkeypatch.context() as outage:
        outage.setattr(Receipt, "claim", lambda *args: raising(ConnectionError)())
        outage.setattr(bank.db, "failure", lambda error: Failure.DISCONNECTED)
        result = credit.delay(5)
        bank.d.advance(4)
        assert result.state == "PENDING"
        assert "is waiting for its database" in bank.problems
    bank.d.advance(6)
    assert (result.state, bank.db.rows("SELECT cents FROM accounts")) == ("SUCCESS", [(5,)])


@either_way
@pytest.mark.parametrize("event", ["expiry", "revoke", "terminate", "purge", "cancel while paused"])
def test_no_way_of_discarding_a_task_overrules_its_commit(bank, app, send, monkeypatch, commits, event):
    bank.fault(commits, bank.go_down, die)
    result = send(expires=3600)
    bank.d.advance(3)
    if event == "expiry":
        monkeypatch.setattr(Request, "maybe_expire", lambda request: True)
    elif event in ("revoke", "terminate"):
        app.control.revoke(result.id, terminate=event == "terminate")
    else:
        bank.d.pause_queue("celery")
        bank.d.advance(3)
        if event == "purge":
            assert app.control.purge() == 0
        else:
            bank.cancel()
    bank.d.advance(3)
    assert (result.ready(), bank.heard) == (False, [])
    bank.is_down = False
    bank.d.advance(6)
    if event == "cancel while paused":
        assert bank.state == ("done" if commits else "cancelled", commits)
    bank.d.resume_queue("celery")
    bank.d.advance(6)
    succeeds = commits or event == "purge"
    assert (result.state, bank.state[1]) == ("SUCCESS" if succeeds else "REVOKED", succeeds)
    assert bank.heard == (["callback"] if succeeds else [])


@either_way
def test_the_loser_of_a_race_is_undone_if_it_has_committed(bank, commits):
    credit = dida.operator(bank.function())

    @dida.operator
    def refund(cents: int) -> None:
        bank.heard.append(cents)

    @dida.flow
    async def race(flow: dida.Flow) -> None:
        await flow.first(flow.options(undo=refund).call(credit, 5), flow.sleep(2))

    bank.fault(commits, bank.go_down, die)
    run = bank.d.submit(race)
    bank.d.advance(5)
    assert (bank.state, bank.heard) == (("waiting", commits), [])
    bank.is_down = False
    bank.d.advance(6)
    assert (run.value(), bank.heard, bank.bodies) == (None, [5] * commits, 1)


@pytest.mark.parametrize("is_celery", [False, True])
def test_settling_waits_for_a_removed_decorator(bank, app, send, monkeypatch, is_celery):
    bank.fault(True, bank.go_down, die)
    credit = app.tasks["credit"] if is_celery else dida.operator(bank.function())
    send() if is_celery else bank.d.submit(credit, 5)
    bank.d.advance(3)
    bank.cancel()
    with monkeypatch.context() as deployment:
        deployment.setattr(credit.__dida__, "sql", None)
        bank.is_down = False
        bank.d.advance(6)
        assert (bank.state, bank.heard) == (("waiting", 1), [])
        assert "restore @db.transaction" in bank.problems
    bank.d.advance(6)
    assert (bank.state, bank.bodies) == (("done", 1), 1)
