"""Celery's remote control under the test client."""

import socket

import pytest
from celery import _state
from kombu.exceptions import OperationalError

from dida.protocols.wire.durable import Revoke
from dida.protocols.wire.runs import Run
from dida.scheduler.ledger.life import tasks
from tests.celery.support import control as control_support
from tests.celery.support.control import NODE, application

d, app, echo = control_support.d, control_support.app, control_support.echo


def test_revoking_cancels_waiting_tasks(d, app, echo):
    results = [echo.apply_async((n,), countdown=60) for n in range(4)]
    results[0].revoke()
    (reply,) = app.control.revoke([results[1].id, results[2].id], reply=True)
    assert "flagged as revoked" in reply[NODE]["ok"]
    app.control.revoke(results[3].id, destination=["other@host"])
    d.advance(61)
    assert [each.state for each in results] == ["REVOKED"] * 3 + ["SUCCESS"]


def test_revocations_are_durable_and_bounded(d, app, echo, monkeypatch):
    monkeypatch.setattr(tasks, "MAX_REVOCATIONS", 2)
    app.control.revoke(["displaced", "kept", "expired"])
    d.system.durable.crash()
    assert echo.apply_async((1,), task_id="displaced").state == "SUCCESS"
    assert echo.apply_async((1,), task_id="kept").state == "REVOKED"
    d.advance(tasks.REVOCATION_SECONDS + 1)
    assert echo.apply_async((1,), task_id="expired").state == "SUCCESS"


def test_retrying_the_run_lifts_the_revocation(d, echo):
    result = echo.apply_async((1,), countdown=60)
    result.revoke()
    run = d.find(d.runs(tags={"task_id": result.id}).runs[0]["run"])
    run.retry()
    assert run.value() == 1


@pytest.mark.parametrize("acks_late", [False, True])
def test_a_task_that_has_begun_goes_on_but_is_not_retried(d, app, acks_late):
    seen = []

    @app.task(bind=True, shared=False, lazy=False, acks_late=acks_late)
    def stubborn(self):
        app.control.revoke(self.request.id)
        seen.extend(each["acknowledged"] for each in app.control.inspect().active()[NODE])
        raise self.retry(countdown=1)

    result = stubborn.delay()
    d.advance(5)
    assert (seen, result.state) == ([not acks_late], "REVOKED")


def test_inspect_lists_waiting_tasks_without_unpickling(d, app, echo, monkeypatch):
    monkeypatch.setattr(tasks, "PAGE_TASKS", 1)
    later = echo.apply_async((1,), countdown=60)
    d.pause_queue("celery")
    echo.delay(2)
    echo.apply_async((3,), serializer="pickle")
    inspect = app.control.inspect(timeout=3600)
    assert inspect.ping() == {NODE: {"ok": "pong"}}
    assert inspect.active() == {NODE: []}
    assert [each["args"] for each in inspect.reserved()[NODE]] == [[2], "(3,)"]
    assert [each["request"]["id"] for each in inspect.scheduled()[NODE]] == [later.id]
    assert app.control.inspect(["other@host"]).ping() is None
    assert app.control.ping(pattern="w1@*", matcher="glob") == [{NODE: {"ok": "pong"}}]


def test_a_queue_is_measured_and_purged(app, echo):
    assert app.control.purge() == 0
    result = echo.apply_async((1,), countdown=60)
    with app.connection() as connection:
        assert connection.default_channel.queue_declare("celery", passive=True).message_count == 1
    assert (app.control.purge(), result.state) == (1, "REVOKED")


def test_the_rest_names_its_counterpart(app):
    with pytest.raises(NotImplementedError, match="dida drain"):
        app.control.shutdown()
    with pytest.raises(NotImplementedError, match="soft_time_limit"):
        app.control.revoke("a", terminate=True, signal="SIGUSR1")
    with app.connection() as connection, pytest.raises(NotImplementedError, match="dida top"):
        app.events.Receiver(connection).capture()
    app.backend_cls = "rpc://"
    with pytest.raises(NotImplementedError, match="result_backend"):
        app.send_task("shop.echo")


def test_a_health_check_fails_without_a_system():
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with application(f"dida://127.0.0.1:{unused.getsockname()[1]}") as app, pytest.raises(OperationalError):
            app.connection(transport_options={"timeout": 0.2}).ensure_connection()


@pytest.mark.parametrize("by_celery", [True, False])
def test_only_the_plain_verb_revokes_a_native_run_with_the_same_tag(by_celery, d, app):
    def submit():
        request = Run("in", ("native",), durable=True, delay=60, tags={"task_id": "7"})
        return d.system.durable.ledger.answer(request).words[0]

    earlier = submit()
    if by_celery:
        app.control.revoke("7")
    else:
        d.system.durable.ledger.answer(Revoke(("7",)))
    phases = {d.system.durable.ledger.job(id).phase for id in (earlier, submit())}
    assert phases == {"queued" if by_celery else "cancelled"}


@pytest.mark.parametrize("current", [0, 1])
def test_a_test_runs_the_task_of_the_current_application_if_two_have_its_name(d, current, monkeypatch):
    def task_of(app, number):
        app.conf.result_backend = "dida://"

        @app.task(name="shop.which", shared=False, lazy=False)
        def which():
            return number

        return which

    with application() as first, application() as second:
        tasks = [task_of(first, 0), task_of(second, 1)]
        monkeypatch.setattr(_state._tls, "current_app", tasks[current].app)
        assert tasks[current].delay().get() == current
