"""The options of `dida.task_options` reach Django's tasks, and the tasks that are stored after the block."""

import pytest
from asgiref.sync import async_to_sync
from celery import Celery
from celery.contrib.django.task import DjangoTask
from django.db import transaction
from django.test import override_settings

import dida
from dida.client.lowlevel import offer_operators
from dida.protocols.wire.run_ids import own_run
from dida.scheduler.ledger.ended.retention import KEY_AGE
from tests.celery.support.task_options import TENANT, options

pytestmark = pytest.mark.parametrize("backend", ["sqlite"])
on_django = pytest.mark.parametrize("orm", ["django"])
WAYS = {
    "at once": {"enqueue_on_commit": False},
    "on commit": {"enqueue_on_commit": True},
    "outbox": {"outbox": "default"},
}


def greet(name):
    return name


@dida.operator(name="greet")
def first_argument(call: dict) -> str:
    """It stands in for the task's operator, which needs a whole Django project."""
    return call["args"][0]


@pytest.fixture(params=WAYS)
def task(request, db, dida_client, monkeypatch):
    import django_tasks.signals  # it makes the backends follow the settings

    offer_operators(dida_client, [first_argument])
    with override_settings(TASKS={"default": {"BACKEND": "dida.django.Backend", "OPTIONS": WAYS[request.param]}}):
        monkeypatch.setitem(globals(), "greet", django_tasks.task(greet))
        monkeypatch.setattr("dida.django.backend.find_task", lambda *names: greet)
        yield greet


@pytest.fixture
def app():
    with Celery(broker="dida://", set_as_current=False, fixups=[]) as app:
        app.conf.update(broker_transport="dida.celery:Transport", task_ignore_result=True)
        yield app


@on_django
def test_a_django_task_has_the_options_of_its_call(task, dida_client):
    with dida.task_options(queue_key="outer"), transaction.atomic():
        with TENANT:
            task.enqueue("a")
            async_to_sync(task.aenqueue)("b")
        with dida.task_options(queue_key=None):
            task.enqueue("c")
    assert options(dida_client) == [("ada", "7"), ("ada", "7"), ("", None)]


@on_django
def test_a_result_follows_the_run_that_it_has_joined(task, dida_client):
    with transaction.atomic(), dida.task_options(unique="u", debounce=3 * KEY_AGE):
        results = [task.enqueue("a"), async_to_sync(task.aenqueue)("b")]
        stored = [each.id for each in results]
        assert [task.get_result(id).status for id in stored] == ["READY"] * 2
    for days in (2, 1.5):
        assert [task.get_result(id).status for id in stored] == ["READY"] * 2
        dida_client.advance(days * KEY_AGE)
    (run,) = dida_client.runs().runs
    for result, id in zip(results, stored, strict=True):
        result.refresh()
        found = async_to_sync(task.aget_result)(id)
        assert (result.return_value, found.return_value, found.id) == ("b", "b", run["run"])
    dida_client.advance(KEY_AGE)
    assert task.get_result(stored[0]).return_value == "b"
    assert len(dida_client.system.durable.ledger.jobs.retention.runs) == 1


@on_django
def test_a_client_takes_the_id_of_every_result(task, dida_client):
    with transaction.atomic(), dida.task_options(unique="u", debounce=5):
        stored = [task.enqueue(text).id for text in "ab"]
    (run,) = dida_client.runs().runs
    ids = [*stored, *map(own_run, stored)]  # dida outbox shows the latter until the rows are sent
    assert [dida_client.find(id).status().run for id in ids] == [run.run] * 4
    assert [task.get_result(id).id for id in ids] == [run.run] * 4
    assert dida_client.find(ids[-1]).cancel()
    assert dida_client.find(stored[1]).retry().value() == "b"
    assert dida_client.delete_runs(stored[1]) == 1


@on_django
@pytest.mark.parametrize("task", ["at once"], indirect=True)
def test_a_unique_django_task_enqueues_its_next_page_but_does_not_repeat_itself(task, dida_client):
    calls = []

    @dida.operator(name="greet")
    def again(call: dict) -> None:
        calls.append(call)
        if len(calls) < 10:
            with dida.task_options(unique="u"):
                task.enqueue("next")

    offer_operators(dida_client, [again])
    with dida.task_options(unique="u"):
        task.enqueue("first")
    dida_client.advance(1)
    assert len(calls) == 2


@on_django
@pytest.mark.parametrize("task", ["at once"], indirect=True)
def test_another_backend_is_not_affected(task):
    with override_settings(TASKS={"default": {"BACKEND": "django_tasks.backends.dummy.DummyBackend"}}):
        with dida.task_options(unique="u"):
            results = [task.enqueue("a"), task.enqueue("b")]
        assert task.get_backend().results == results


@on_django
@pytest.mark.parametrize("transport", [{}, {"outbox": "default"}])
def test_celery_sends_on_commit_with_the_options_of_the_call(db, app, dida_client, transport):
    app.conf.broker_transport_options = transport
    calls = []

    @app.task(base=DjangoTask, shared=False, lazy=False)
    def note(text):
        calls.append(text)

    with dida.task_options(queue_key="outer"), transaction.atomic():
        with TENANT:
            note.delay_on_commit("a")
            with dida.task_options(unique="u", debounce=1):
                note.apply_async_on_commit(["b"])
                note.delay_on_commit("c")
        with dida.task_options(queue_key=None):
            note.delay_on_commit("d")
        assert calls == []
    dida_client.advance(2)
    assert calls == ["a", "d", "c"]
    assert options(dida_client) == [("ada", "7"), ("ada", "7"), ("", None)]


@pytest.mark.parametrize("orm", ["django", "sqlalchemy"])
def test_an_sql_step_sends_with_its_options(db, app, dida_client):
    @app.task(shared=False, lazy=False)
    def note():
        pass

    @dida.operator
    @db.transaction
    def send() -> None:
        with TENANT:
            note.delay()

    dida_client.call(send)
    dida_client.runs()
    assert options(dida_client)[-1] == ("ada", "7")
    assert db.rows("SELECT count(*) FROM dida_outbox") == [(1,)]
