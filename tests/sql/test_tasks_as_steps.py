"""`@dida.task` above `@db.transaction`."""

import pytest

import dida

pytestmark = pytest.mark.parametrize(("orm", "backend"), [("sqlalchemy", "sqlite")])


@dida.task
def notify(account: int) -> int:
    return account


def test_a_task_is_an_sql_step_and_sends_through_the_outbox(db, dida_client):
    @dida.task
    @db.transaction
    def open_account(account: int) -> str:
        db.current().execute("INSERT INTO accounts VALUES (:id, 0)", id=account)
        return db.submit(notify, account)

    assert notify.find(open_account.enqueue(7).value()).value() == 7
    assert db.rows("SELECT id FROM accounts") == [(7,)]
    assert db.rows("SELECT step_key FROM dida_receipts WHERE digest IS NOT NULL")


def test_enqueue_in_an_sql_step_fails_the_step_and_names_db_submit(db, dida_client):
    @dida.task
    @db.transaction
    def open_account(account: int) -> None:
        db.current().execute("INSERT INTO accounts VALUES (:id, 0)", id=account)
        notify.enqueue(account)

    with pytest.raises(dida.RunFailed, match=r"use db\.submit"):
        open_account.enqueue(7).value()
    assert not db.rows("SELECT id FROM accounts")
    assert not dida_client.runs(operator=notify).runs
