"""A task that asks for other results names the tasks that it needs, whatever its result backend."""

from contextlib import contextmanager, nullcontext, suppress
from contextvars import copy_context
from unittest.mock import MagicMock, Mock

import pytest
from celery import Celery, uuid
from celery.backends.asynchronous import AsyncBackendMixin
from celery.exceptions import TimeoutError as ResultTimeout
from celery.result import AsyncResult, GroupResult, ResultSet

from dida.celery import waits
from dida.celery.store import ResultStore
from dida.celery.worker import Worker
from dida.functions.origin import awaiting_run
from dida.protocols.wire.chains import MAX_AWAITED
from dida.testing import local_client

MOMENT = 0.001


@pytest.fixture(params=["cache+memory://", "dida://"])
def app(request, monkeypatch):
    monkeypatch.setattr("celery.app.trace.setup_worker_optimizations", lambda *arguments: None)
    monkeypatch.setattr(Worker, "_set_up_logging", lambda self: None)
    monkeypatch.setattr(ResultStore, "changes", lambda *arguments: {})  # the test client would see that none can come
    with local_client(), Celery(broker="dida://", backend=request.param, set_as_current=False, fixups=[]) as made:
        made.conf.broker_transport = "dida.celery:Transport"
        Worker(made, "").on_start()
        yield made


class Enough(Exception):
    pass


@contextmanager
def reports(limit=1, with_looks=False):
    """Yield what a step would tell its worker, and end the wait after so many reports."""
    told = []

    def describe(runs, timeout):
        if timeout == 0 and not with_looks:
            return
        told.append((list(runs)[:MAX_AWAITED], timeout))
        if len(told) == limit:
            raise Enough

    token = awaiting_run.set(lambda: nullcontext(describe))
    try:
        with suppress(Enough):
            yield told
    finally:
        awaiting_run.reset(token)


def chain_of(app, length):
    results = [app.AsyncResult(uuid())]
    for _ in range(length - 1):
        results.append(app.AsyncResult(uuid(), parent=results[-1]))
    return results


@pytest.mark.parametrize("method", ["get", "wait"])
def test_a_wait_names_its_task_and_its_timeout(app, method):
    (result,) = chain_of(app, 1)
    with reports() as told:
        getattr(result, method)(2)
    assert told == [([result.id], pytest.approx(1.1, abs=1))]


def test_one_look_at_a_state_is_reported_once(app):
    (result,) = chain_of(app, 1)
    with reports(limit=2, with_looks=True) as told:
        assert not result.ready()
    assert told == [([result.id], 0)]


def test_a_wait_for_a_canvas_names_the_tasks_that_come_before(app):
    members = [app.AsyncResult(uuid()) for _ in range(3)]
    header = GroupResult(uuid(), members[1:], parent=members[0], app=app)
    body = app.AsyncResult(uuid(), parent=header)
    for wait in (body.get, header.join, header.join_native, ResultSet([body], app=app).get):
        with reports() as told:
            wait(timeout=2)
        assert {members[0].id, members[1].id} <= set(told[0][0])


def test_a_long_chain_names_the_task_whose_turn_it_is(app):
    results = chain_of(app, 30)
    for result in results[:20]:
        app.backend.mark_as_done(result.id, 1)
    with reports(limit=2) as told:
        results[-1].get(timeout=2, interval=MOMENT)
    assert results[20].id in told[-1][0]


def test_each_task_is_named_in_turn_if_the_waiter_does_not_follow_their_progress(app):
    results = chain_of(app, 30)
    with reports(limit=10) as told:
        results[-1].get(timeout=2, interval=MOMENT, propagate=False)
    assert {name for names, _ in told for name in names} == {each.id for each in results}


def test_the_caller_keeps_its_callback_and_its_timeout(app):
    calls = []
    with reports(limit=0), pytest.raises(ResultTimeout):
        app.AsyncResult(uuid()).get(0.05, interval=MOMENT, on_interval=lambda: calls.append(1))
    assert calls


def test_a_wait_is_reported_after_an_earlier_one_has_timed_out(app):
    first, second = app.AsyncResult(uuid()), app.AsyncResult(uuid())
    with reports(limit=0) as told:
        for result in (first, second):
            with pytest.raises(ResultTimeout):
                result.get(MOMENT, interval=MOMENT)
    assert told[-1][0] == [second.id]


def test_waits_are_reported_on_a_backend_that_pushes_its_results_as_redis_does(app):
    (result,) = chain_of(app, 1)
    with reports() as told:
        AsyncBackendMixin.wait_for_pending(MagicMock(), result)
    with reports() as told_of_group:
        list(AsyncBackendMixin.iter_native(MagicMock(), ResultSet([result], app=app)))
    assert told == told_of_group == [([result.id], None)]


def test_work_between_the_members_of_a_group_is_no_wait(app):
    (member,), depth, depths = chain_of(app, 1), [], []
    app.backend.mark_as_done(member.id, 1)
    assert member.ready()

    @contextmanager
    def awaiting():
        depth.append(1)
        yield None
        depth.pop()

    variables = copy_context()
    variables.run(awaiting_run.set, awaiting)
    variables.run(ResultSet([member], app=app).get, callback=lambda *arguments: depths.append(len(depth)))
    assert depths == [0]


def test_a_task_of_another_broker_is_not_awaited_since_it_goes_on_during_a_stop(app):
    other = Celery(broker="memory://", backend="cache+memory://", set_as_current=False, fixups=[])
    with reports() as told, pytest.raises(ResultTimeout):
        AsyncResult(uuid(), app=other).get(MOMENT, interval=MOMENT)
    assert not told


@pytest.mark.parametrize("length", [3, 100])
def test_polling_the_end_of_a_chain_names_every_task_before_it(app, length):
    results = chain_of(app, length)
    with reports(limit=length, with_looks=True) as told:
        while True:
            results[-1].ready()
    assert {id for ids, _ in told for id in ids} == {each.id for each in results}


@pytest.mark.parametrize("method", ["ready", "successful", "completed_count"])
def test_polling_a_group_names_the_tasks_before_it(app, method):
    first, member = (app.AsyncResult(uuid()) for _ in range(2))
    with reports(with_looks=True) as told:
        getattr(GroupResult(uuid(), [member], parent=first, app=app), method)()
    assert told == [([member.id, first.id], 0)]


def test_the_members_of_a_polled_group_share_one_look_at_the_earlier_group(app, monkeypatch):
    earlier = GroupResult(uuid(), [app.AsyncResult(uuid()) for _ in range(3)], app=app)
    polled = GroupResult(uuid(), [app.AsyncResult(uuid()) for _ in range(3)], parent=earlier, app=app)
    monkeypatch.setattr(waits, "_tasks_of", looks := Mock(wraps=waits._tasks_of))
    with reports(limit=10, with_looks=True):
        polled.completed_count()
    assert looks.call_count == 1
