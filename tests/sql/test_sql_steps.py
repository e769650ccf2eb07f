"""An SQL step's body may run again, but its SQL commits once."""

import time
from contextlib import contextmanager, suppress
from datetime import date, datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest
import sqlalchemy
from celery import Celery
from kombu.exceptions import EncodeError
from pydantic import BaseModel
from sqlalchemy.orm import sessionmaker

import dida
from dida.errors import InvalidValue
from dida.functions.encoding import codec
from dida.functions.value_shapes import read_value
from dida.sql import receipts
from dida.testing import every_crash, local_client, run_chain
from tests.sql.support import sql_steps
from tests.sql.support.sql_steps import AFTER_COMMIT, add, balance, keys, on_servers, once
from tests.support.sql_sites import driver_options

_account, step = sql_steps._account, sql_steps.step

blocking_orms = pytest.mark.parametrize("orm", ["django", "sqlalchemy"])


@pytest.fixture
def credit(db, step):
    @step
    def credit(cents: int) -> int:
        add(db, cents)
        return cents * 10

    return credit


@pytest.fixture
def other(site):
    """Runs a statement on a connection of its own."""
    engine = sqlalchemy.create_engine(site.url, connect_args=driver_options(site.backend))

    def execute(sql):
        with engine.begin() as connection:
            connection.exec_driver_sql(sql)

    yield execute
    engine.dispose()


def test_a_chain_commits_once_at_every_crash(db, credit):
    runs = list(every_crash([credit, credit], 1))
    assert [run.crash.sql_commit for run in runs] == [None, None, 1, 2]
    assert all(run.output == "100" and run.steps[run.crash.position].attempt == 2 for run in runs)
    assert balance(db) == 11 * (len(runs) + 1)


@once
def test_a_flow_and_its_undo_commit_once_at_every_crash(db, step, credit):
    @step
    def refund(cents: int) -> None:
        add(db, 1 - cents)

    @dida.flow
    async def order(flow: dida.Flow) -> None:
        await flow.options(undo=refund).call(credit, 100)
        raise dida.NonRetryable("sold out")

    runs = list(every_crash(order, may_fail=True))
    assert [run.crash.sql_commit for run in runs[-2:]] == [1, 2]
    assert all("sold out" in run.reason for run in runs)
    assert balance(db) == len(runs) + 1


@pytest.mark.parametrize("orm", ["django"])
def test_an_async_body_shares_djangos_transaction(db, step):
    def pay(ctx) -> None:
        add(db, 1)
        assert ctx.attempt > 1

    run_chain(step(pay, is_async=True, retries=1), crash=AFTER_COMMIT)
    assert balance(db) == 1


def test_the_stored_result_is_the_original_output(step):
    results = ["\0 é 🙂 %s :key", date(2026, 1, 2), "x" * 600_000]

    def echo(index: int):
        return results[index]

    for index in range(len(results)):
        assert run_chain(step(echo), index, crash=AFTER_COMMIT).output == run_chain(step(echo), index).output


def test_stop_commits_and_still_ends_the_chain(db, step, credit):
    @step
    def last():
        add(db, 1)
        raise dida.Stop(7)

    assert run_chain([last, credit], crash=AFTER_COMMIT).output == "7"
    assert balance(db) == 1


@pytest.mark.parametrize("stops", [False, True])
def test_the_receipt_keeps_the_shape_of_the_result(db, step, stops):
    @step
    def book() -> datetime:
        add(db, 1)
        moment = datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin"))
        if stops:
            raise dida.Stop(moment)
        return moment

    recovered = run_chain(book, crash=AFTER_COMMIT).steps[-1]
    assert balance(db) == 1
    assert read_value(codec(datetime), recovered.output, recovered.shape, "it").tzinfo == ZoneInfo("Europe/Berlin")


def test_a_failure_commits_nothing(db, step):
    @step
    def pay(ctx, how: str) -> int:
        add(db, 1)
        if how == "state":
            db.wait(ctx.state.get("a", object))
        return 1 // 0 if how == "raise" else object()

    for how, text in {"raise": "by zero", "state": "cannot use ctx.state", "result": "result"}.items():
        with pytest.raises((ZeroDivisionError, InvalidValue), match=text):
            run_chain(pay, how)
    assert (balance(db), keys(db)) == (0, [])


def test_a_swallowed_error_fails_the_step(db, step):
    @step
    def pay() -> None:
        add(db, 1)
        with suppress(Exception):  # elsewhere, only errors such as deadlocks end the transaction
            db.current().execute("SELECT 1 / 0" if db.vendor == "postgresql" else "ROLLBACK")

    with pytest.raises(RuntimeError, match="rolled back before the function returned"):
        run_chain(pay)
    assert (balance(db), keys(db)) == (0, [])


def test_a_body_that_has_committed_by_itself_is_not_repeated(db, step):
    def pay() -> None:
        add(db, 1)
        db.current().execute("COMMIT")
        raise ConnectionError

    with pytest.raises(dida.NonRetryable, match="committed in the middle"):
        run_chain(step(pay, retries=3))
    assert balance(db) == 1


def test_a_receipt_for_another_input_is_refused(db, credit, monkeypatch):
    monkeypatch.setattr("dida.functions.context.BaseContext.idempotency_key", "same")
    run_chain(credit, 1)
    with pytest.raises(dida.NonRetryable, match="another operator or input"):
        run_chain(credit, 2)
    assert balance(db) == 1


def test_direct_and_nested_calls_have_no_receipt(site, db, step):
    @step
    def count_down(number: int) -> None:
        add(db, 1)
        if number == 0:
            raise LookupError
        with suppress(LookupError):
            db.wait(count_down(number - 1)) if db.is_async else count_down(number - 1)

    site.run(count_down(2)) if db.is_async else count_down(2)
    assert (balance(db), keys(db)) == (2, [])
    run = run_chain(count_down, 2, crash=AFTER_COMMIT)
    assert (balance(db), keys(db)) == (4, [f"{run.meta.run}-0"])


@on_servers
def test_a_serialization_failure_repeats_the_body_with_fresh_arguments(db, step, other):
    seen = []

    def pay(ctx, amounts: list[int]) -> None:
        seen.append((ctx.attempt, ctx.uuid()))
        if len(seen) == 1 and db.vendor == "mysql":
            db.current().execute("SIGNAL SQLSTATE '40001' SET MYSQL_ERRNO = 1213")
        if len(seen) == 1:
            other("UPDATE accounts SET cents = 0")
        add(db, amounts.pop())

    run_chain(step(pay, "serializable"), [1, 2])
    assert seen == [seen[0]] * 2
    assert balance(db) == 2


@on_servers
@pytest.mark.parametrize("has_committed", [True, False])
def test_an_ambiguous_commit_is_resolved_by_the_receipt(db, credit, monkeypatch, has_committed):
    begin = db.begin
    kill = "KILL CONNECTION_ID()" if db.vendor == "mysql" else "SELECT pg_terminate_backend(pg_backend_pid())"

    @contextmanager
    def broken(isolation=None):
        monkeypatch.setattr(db, "begin", begin)
        with begin(isolation) as connection:
            yield connection
            if has_committed:
                connection.execute("COMMIT")
            connection.execute(kill)

    monkeypatch.setattr(db, "begin", broken)
    run = run_chain(credit, 1)
    assert (run.output, run.steps[0].attempt, balance(db)) == ("10", 1, 1)


@on_servers
def test_the_idle_timeout_lasts_only_for_the_transaction(db, step):
    sql = "SELECT @@wait_timeout" if db.vendor == "mysql" else "SHOW idle_in_transaction_session_timeout"
    before = db.rows(sql)

    def look() -> str:
        return str(db.current().rows(sql)[0][0]).rstrip("s")

    assert run_chain(step(look, timeout=20)).output == "21"
    assert db.rows(sql) == before


@on_servers
@pytest.mark.long
def test_a_frozen_holder_loses_its_transaction(db, step):
    pauses = [0, 3]

    def pay() -> None:
        add(db, 1)
        time.sleep(pauses.pop())

    run_chain(step(pay, timeout=1))
    assert (pauses, balance(db)) == ([], 1)


@pytest.mark.parametrize("orm", ["django"])
def test_a_failing_commit_hook_does_not_fail_the_step(db, step):
    from django.db import transaction

    def pay() -> None:
        add(db, 1)
        transaction.on_commit(lambda: 1 / 0)

    assert "ZeroDivisionError" in run_chain(step(pay)).steps[0].warnings[0]
    assert balance(db) == 1


@once
def test_a_second_database_gets_a_warning(step):
    engine = sqlalchemy.create_engine("sqlite://")
    look = dida.sql.SQLAlchemy(sessionmaker(engine)).transaction(lambda: None)

    def pay() -> None:
        look()

    assert "second database" in run_chain(step(pay)).steps[0].warnings[0]
    engine.dispose()


@once
def test_misplaced_decorators_are_refused(db, task):
    def pay(): ...
    def pages():
        yield

    async def later(): ...

    with pytest.raises(TypeError, match="cannot be atomic"):
        dida.operator(db.transaction(pay), atomic=True)
    mistakes = [(pages, "generator"), (later, "async_sessionmaker"), (db.transaction(pay), "one database")]
    for function, text in [*mistakes, (task()(pay), "below"), (dida.operator(pay), "below")]:
        with pytest.raises(TypeError, match=text):
            db.transaction(function)


def test_old_receipts_are_deleted_unless_the_ledger_has_their_run(db, monkeypatch):
    monkeypatch.setattr(receipts, "BATCH_SIZE", 2)
    now = 1_800_000_000.123456
    for key, days in {"a": 36, "b": 36, "c": 36, "d": 36, "e": 35.1, "f": 34.9}.items():
        sql = "INSERT INTO dida_receipts (step_key, run_id, digest, created_at) VALUES (:key, :key, '', :time)"
        db.execute(sql, key=key, time=now - days * 86400)
    assert len(list(receipts.delete_old_receipts(db, {"a", "b"}.intersection, now))) == 3
    assert keys(db) == ["a", "b", "f"]


# --- Celery ---------------------------------------------------------------------------------------


@pytest.fixture
def task(db):
    """A decorator for an SQL task, whose worker dies after every commit."""
    app = Celery("shop", broker="dida://", backend="cache+memory://", set_as_current=False, fixups=[])
    app.conf.broker_transport = "dida.celery:Transport"
    with local_client() as client, app:
        client.system.durable.dies_after = lambda number: True
        yield lambda **options: lambda body: app.task(db.transaction(body), shared=False, lazy=False, **options)


@blocking_orms
def test_a_celery_chain_commits_each_task_once(db, task):
    @task()
    def pay(amount):
        add(db, int(amount))
        return amount * 10

    assert (pay.s(Decimal("1.50")) | pay.s()).delay().result == Decimal("150.00")
    assert (balance(db), len(keys(db))) == (16, 2)
    assert pay.apply((1,)).result == 10
    assert (balance(db), len(keys(db))) == (17, 2)
    with pytest.raises(TypeError, match="amount"):
        pay.delay()


@blocking_orms
def test_a_celery_retry_rolls_back(db, task):
    @task(bind=True, autoretry_for=(KeyError,), default_retry_delay=0)
    def pay(self):
        add(db, 1)
        if self.request.retries == 0:
            raise self.retry()
        return {2: "paid"}[self.request.retries]

    assert (pay.delay().result, balance(db)) == ("paid", 1)


@once
def test_celery_endings_that_cannot_be_stored_roll_back(db, task):
    @task(bind=True)
    def pay(self, how):
        add(db, 1)
        if how == "retry":
            self.retry(throw=False)
        return self.replace(pay.s("retry")) if how == "replace" else object()

    assert "raise self.retry()" in str(pay.delay("retry").result)
    assert "cannot replace" in str(pay.delay("replace").result)
    assert isinstance(pay.delay("object").result, EncodeError)
    assert balance(db) == 0


class Invoice(BaseModel):
    due: date


@once
def test_a_receipt_keeps_a_model_and_a_cancelled_chain(db, task):
    @task(bind=True, pydantic=True)
    def bill(self) -> Invoice:
        add(db, 1)
        self.request.chain = None
        return Invoice(due=date(2026, 1, 2))

    assert (bill.si() | bill.si()).delay().parent.result == {"due": "2026-01-02"}
    assert balance(db) == 1
