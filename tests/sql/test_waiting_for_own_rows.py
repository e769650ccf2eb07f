"""Waiting for a task inside the transaction that holds its row raises, since it could never end."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from celery import chord, group
from celery.exceptions import TimeoutError as ResultTimeout
from django.db import transaction

from dida.client.requests.conversation import Conversation
from dida.client.sync import Client
from dida.errors import NoSuchRun, TimedOut
from dida.testing import local_client
from dida.testing.memory import ADDRESS
from tests.sql.support.outbox_setting import app, echo  # noqa: F401 - fixtures
from tests.sql.support.sending import length

pytestmark = pytest.mark.parametrize("backend", ["sqlite"])
with_django = pytest.mark.parametrize("orm", ["django"])


class Waiting(Exception):
    """Stands for a wait that has begun."""


def begin_to_wait(*args, **kwargs):
    raise Waiting


@pytest.fixture
def _no_waiting(monkeypatch):
    monkeypatch.setattr("dida.celery.backend.Backend.get_many", begin_to_wait)
    monkeypatch.setattr("celery.backends.cache.CacheBackend.wait_for", begin_to_wait)


@with_django
@pytest.mark.usefixtures("_no_waiting")
def test_get_raises_for_a_task_and_for_every_canvas(app, echo):  # noqa: F811
    with transaction.atomic():
        one = echo.delay(1)
        canvases = [echo.s(1) | echo.s(), group(echo.s(1), echo.s(2)), chord([echo.s(1), echo.s(2)], echo.s())]
        for result in [one, app.AsyncResult(one.id), *(each.delay() for each in canvases)]:
            with pytest.raises(RuntimeError, match="after the commit"):
                result.get()
        with pytest.raises(ResultTimeout, match="after the commit"):
            one.get(timeout=5)


@with_django
@pytest.mark.usefixtures("_no_waiting")
def test_it_raises_with_any_result_backend(app, request):  # noqa: F811
    app.conf.result_backend = app.backend_cls = "cache+memory://"
    with transaction.atomic(), pytest.raises(RuntimeError, match="after the commit"):
        request.getfixturevalue("echo").delay(1).get()


@with_django
@pytest.mark.usefixtures("_no_waiting")
def test_get_waits_in_another_thread_and_after_the_commit(app, echo):  # noqa: F811
    with transaction.atomic():
        result = echo.delay(1)
        with ThreadPoolExecutor(1) as thread, pytest.raises(Waiting):
            thread.submit(result.get).result()
    with transaction.atomic():
        echo.delay(2)
        with pytest.raises(Waiting):
            result.get()


def test_a_client_raises_as_well(site, db, monkeypatch):
    with local_client() as client:
        system = client.system
    monkeypatch.setattr(system, "pause", begin_to_wait)
    client = Client(Conversation([str(ADDRESS.address)], "web", lambda: 0.0), drive=system)

    def work():
        with db.begin():
            run = client.find(db.submit(length, "a"))
            with pytest.raises(NoSuchRun, match="after the commit"):
                run.value()
            with pytest.raises(TimedOut, match="after the commit"):
                run.value(5)
        with db.begin(), pytest.raises(Waiting):
            run.value()

    site.call(work)
