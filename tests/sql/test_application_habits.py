"""What existing applications and their tests do in and around an SQL step."""

from functools import wraps

import pytest
from django.db import IntegrityError, transaction

import dida
from dida.functions.sql_step import after_commit
from dida.testing import local_client, run_chain
from tests.sql.support.sending import length, unsent
from tests.sql.support.sql_steps import add, balance, keys

pytestmark = pytest.mark.parametrize("orm", ["django"])
on_sqlite = pytest.mark.parametrize("backend", ["sqlite"])


@pytest.fixture
def pay(db):
    db.execute("INSERT INTO accounts VALUES (1, 0)")

    def pay() -> None:
        add(db, 1)

    return pay


@on_sqlite
def test_keyed_and_scheduled_runs_do_not_find_the_receipts_of_another_test(db, pay):
    step = dida.operator(db.transaction(pay))
    for expected in (2, 4):
        with local_client() as client:
            client.options(key="order-1").call(step)
            client.set_schedule("hourly", "", [step], every="1h")
            client.advance(3601)
        assert balance(db) == expected


@on_sqlite
@pytest.mark.parametrize(("has_databases", "distinct"), [(True, 8), (False, 4)])
def test_run_ids_differ_between_tests_only_if_there_is_a_database(db, monkeypatch, has_databases, distinct):
    if not has_databases:
        monkeypatch.setattr("dida.sql.registry.databases", list)
    ids = set()
    for _ in range(2):
        with local_client() as client:
            client.submit(length, "a")
            for keyed in (client.options(key="plain"), client.options(key="durable", durable=True)):
                assert keyed.submit(length, "a").id == keyed.submit(length, "a").id
            client.set_schedule("hourly", "a", [length], every="1h")
            client.advance(3601)
            ids.update(each["run"] for each in client.runs()["runs"])
    assert len(ids) == distinct


@on_sqlite
@pytest.mark.parametrize(
    "start",
    [
        lambda client: client.submit(length, "a"),
        lambda client: client.run("a", [length]),
        lambda client: list(client.map(["a"], [length])),
    ],
)
def test_a_client_cannot_start_a_run_past_the_outbox(db, dida_client, start):
    @dida.operator
    @db.transaction
    def order() -> None:
        start(dida_client)

    assert "db.submit" in dida_client.submit(order).outcome().reason
    assert len(dida_client.runs().runs) == 1


@on_sqlite
def test_a_transaction_around_a_step_is_reported(db, pay):
    def atomic_on_a_worker(function):
        @wraps(function)
        def call():
            after_commit.set(None)
            with transaction.atomic():
                function()

        return dida.operator(call)

    with pytest.raises(dida.NonRetryable, match="isolation"):
        run_chain(atomic_on_a_worker(db.transaction(pay, isolation="serializable")))
    assert "another transaction" in run_chain(atomic_on_a_worker(db.transaction(pay))).steps[0].warnings[0]
    assert balance(db) == 1


def test_a_deferred_constraint_fails_the_step_and_sends_nothing(db, backend, pay):
    if backend == "mariadb":
        pytest.skip("MariaDB has no deferred constraints")

    @dida.operator
    @db.transaction
    def order() -> None:
        pay()
        db.submit(length, "a")
        db.execute("CREATE TABLE orders (account integer REFERENCES accounts (id) DEFERRABLE INITIALLY DEFERRED)")
        db.execute("INSERT INTO orders VALUES (99)")

    with pytest.raises(IntegrityError):
        run_chain(order)
    assert (balance(db), keys(db), unsent(db)) == (0, [], [])
