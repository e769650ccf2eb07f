"""Unchanged calls of Celery and of Django's tasks go through the outbox, and never contact DIDA."""

import asyncio
from contextlib import contextmanager, suppress

import pytest
from asgiref.sync import async_to_sync
from celery import chord, group
from celery.exceptions import ImproperlyConfigured
from django.db import transaction
from django.test import override_settings, testcases

from dida.celery.definition import offer_to_test
from dida.client.sending import shared
from dida.errors import InvalidValue
from dida.testing import local_client
from tests.sql.support import outbox_setting
from tests.sql.support.sending import unsent

app, echo = outbox_setting.app, outbox_setting.echo

pytestmark = pytest.mark.parametrize("orm", ["django"])
on_sqlite = pytest.mark.parametrize("backend", ["sqlite"])


@pytest.fixture(autouse=True)
def _no_system(monkeypatch):
    monkeypatch.setattr(shared, "_connect", lambda destination: pytest.fail("the sender has contacted DIDA"))


def greet(name):
    return name


@pytest.fixture
def task(db, monkeypatch):
    import django_tasks.signals  # it makes the backends follow the settings

    backend = {"BACKEND": "dida.django.Backend", "OPTIONS": {"outbox": "default", "enqueue_on_commit": True}}
    with override_settings(TASKS={"default": backend}):
        monkeypatch.setitem(globals(), "greet", django_tasks.task(greet))
        yield greet


def relay(client, app, rows):
    for row in rows:
        offer_to_test(client, [app], row.request.operator[0])
        shared.submit(client, row.request)


def test_every_kind_of_call_joins_the_transaction_if_there_is_one(db, echo, task):
    async def view():
        await task.aenqueue("a")
        task.enqueue("b")
        echo.delay(1)

    def send():
        async_to_sync(view)()
        task.enqueue("x" * 2**20)
        echo.apply_async(["x" * 2**20], queue="new")
        echo.delay_on_commit(2)
        echo.apply_async_on_commit([3])

    with transaction.atomic():
        send()
        assert len(unsent(db)) == 7
        with suppress(KeyError), transaction.atomic():
            send()
            raise KeyError
    assert len(unsent(db)) == 7
    send()
    asyncio.run(view())
    assert len(unsent(db)) == 17


def test_an_unsent_task_is_ready(db, task):
    result = task.enqueue("Ada")
    assert result.id == unsent(db)[0].run_id
    for found in (task.get_result(result.id), async_to_sync(task.aget_result)(result.id)):
        assert (found.status, found.args) == ("READY", ["Ada"])


@on_sqlite
def test_a_task_that_is_due_beyond_the_longest_delay_gets_no_row(db, echo):
    with pytest.raises(InvalidValue, match="at most 3,660 days"):
        echo.apply_async([1], countdown=3661 * 86_400)
    assert not unsent(db)


@on_sqlite
@pytest.mark.parametrize("order", [list, reversed])
def test_a_canvas_completes_in_any_order_and_only_its_first_tasks_are_rows(db, app, echo, order):
    one, two, then = echo.s(1), echo.s(2), echo.s()
    with transaction.atomic():
        results = [
            group(one, two).delay(),
            (one | then).delay(),
            chord([one, two | then], then).delay(),
            chord([one, chord([one, two], then.clone())], then).delay(),
            chord([one, two | group(then.clone(), then.clone())], then).delay(),
        ]
    rows = unsent(db)
    with local_client() as client:
        relay(client, app, order(rows))
        assert [each.get() for each in results] == [[1, 2], 1, [1, 2], [1, [1, 2]], [1, [2, 2]]]
    assert db.rows("SELECT count(*) FROM dida_outbox") == [(10,)]


@on_sqlite
def test_a_frozen_chord_can_be_sent_again(echo, dida_client):
    frozen = chord([echo.s(1), echo.s(2)], echo.s())
    frozen.freeze()
    frozen.delay()
    frozen.delay()
    assert echo.calls == [1, 2, [1, 2]] * 2


@on_sqlite
def test_an_sql_step_needs_no_setting_and_its_retry_and_callback_bypass_the_outbox(db, app, echo, dida_client):
    app.conf.broker_transport_options = {}

    @app.task(bind=True, shared=False)
    @db.transaction
    def step(self):
        echo.delay(self.request.retries)
        if not self.request.retries:
            raise self.retry(countdown=1)
        return "done"

    assert step.apply_async(link=echo.s()).get() == "done"
    assert sorted(echo.calls, key=str) == [1, "done"]
    assert db.rows("SELECT operator FROM dida_outbox") == [("echo",)]


@on_sqlite
def test_an_unknown_alias_is_refused(app, echo, task):
    app.conf.broker_transport_options = task.get_backend().options = {"outbox": "other"}
    with pytest.raises(ImproperlyConfigured, match="alias in DATABASES"):
        echo.delay(1)
    assert "alias in DATABASES" in next(task.get_backend().check()).msg


@pytest.fixture
def guarded(monkeypatch):
    monkeypatch.setattr("dida.client.connections.under_test.session.connect", "test")


@contextmanager
def in_a_testcase():
    atomics = testcases.TestCase._enter_atomics()
    try:
        yield
    finally:
        testcases.TestCase._rollback_atomics(atomics)


def test_a_testcase_needs_no_test_client_since_it_never_commits(db, echo, task, guarded):
    with in_a_testcase():
        db.submit("length", "a")
        echo.delay(1)
        with transaction.atomic():
            result = task.enqueue("Ada")
        assert task.get_result(result.id).status == "READY"
        assert len(unsent(db)) == 3
    assert not unsent(db)


@on_sqlite
def test_a_row_that_could_commit_is_stored_as_sent_without_a_test_client(db, task, guarded):
    async def view():  # its row takes another thread's connection, which is outside the test's transaction
        task.enqueue("Ada")

    with transaction.atomic():
        task.enqueue("Ada")
    with in_a_testcase():
        asyncio.run(view())
    assert not unsent(db) and db.rows("SELECT count(*) FROM dida_outbox") == [(2,)]
