"""A periodic task is sent through Celery's scheduler, and a failure is retried only after an outage."""

import sqlite3
import traceback

import pytest
from celery import Task
from celery.beat import PersistentScheduler, ScheduleEntry, Scheduler
from celery.schedules import crontab
from kombu import Exchange
from kombu.exceptions import OperationalError

import dida
from dida.celery.definition import definition_of_task
from dida.celery.outbox import Beat
from dida.celery.periodic import PeriodicSender
from dida.celery.settings import queue_names
from dida.celery.transport import Channel
from dida.errors import Forbidden, Unavailable, UnknownOutcome
from dida.functions.definition import is_final
from tests.celery.support.beat import sender_for
from tests.celery.support.settings import application
from tools.harness.specs import change_spec


@pytest.fixture(autouse=True)
def sent(monkeypatch):
    """The messages, each with the fields of its run."""
    found = []
    monkeypatch.setattr(Beat, "is_running", True)  # connecting then needs no system
    monkeypatch.setattr(Channel, "_submit", lambda self, task, fields: found.append((task, fields)))
    return found


def unnamed(times, *arguments):
    app = application(result_expires=None)
    for each in arguments:
        app.add_periodic_task(times, app.signature("shop.echo", (each,)))
    return app


def send_first(sender):
    return sender.send(sender.periodic.schedules[0].input, "a", None)


@pytest.mark.parametrize("kind", [Scheduler, PersistentScheduler])
def test_a_wrapper_around_apply_entry_takes_effect(monkeypatch, sent, kind):
    original = kind.apply_entry

    def apply_entry(scheduler, entry, producer):
        assert entry.app is scheduler.app is entry.schedule.app and entry.name in scheduler.schedule
        assert producer.connection
        entry.options["headers"].setdefault("monitors", []).append(entry.name)
        original(scheduler, entry, producer)

    monkeypatch.setattr(kind, "apply_entry", apply_entry)
    sender = sender_for(5, {"args": [1], "options": {"headers": {}}})
    assert [send_first(sender), send_first(sender)] == [task.id for task, _ in sent]
    assert [task.headers["monitors"] for task, _ in sent] == [["tick"], ["tick"]]


def test_a_wrapper_may_leave_a_time_out(monkeypatch, sent):
    monkeypatch.setattr(Scheduler, "apply_entry", lambda *args, **kwargs: None)
    assert send_first(sender_for(5, {"args": [1]})).startswith("not sent")
    assert not sent


@pytest.mark.parametrize("is_sensitive", [False, True])
def test_an_unnamed_entry_has_celerys_name_unless_that_would_show_a_secret(monkeypatch, caplog, is_sensitive):
    def apply_async(task, args, *rest, **options):
        raise ValueError(f"cannot send {args}")

    monkeypatch.setattr(Task, "apply_async", apply_async)
    caplog.set_level("INFO", "celery.beat")
    secret = "hunter2"
    app = unnamed(60, secret)
    change_spec(definition_of_task(app.tasks["shop.echo"]), sensitive=is_sensitive)
    with pytest.raises(Exception, match="ValueError") as caught:
        send_first(PeriodicSender(app, "shop"))
    assert (f"Sending due task shop.echo('{secret}')" in caplog.text) != is_sensitive
    assert (secret in caplog.text + "".join(traceback.format_exception(caught.value))) != is_sensitive


def test_task_options_around_apply_async_take_effect(monkeypatch, sent):
    original = Task.apply_async

    def apply_async(*args, **kwargs):
        with dida.task_options(queue_key="shop"):
            return original(*args, **kwargs)

    monkeypatch.setattr(Task, "apply_async", apply_async)
    send_first(sender_for(5, {"args": [1]}))
    assert sent[0][1]["queue_key"] == "shop"


def caused(problem, cause):
    problem.__cause__ = cause
    return problem


@pytest.mark.parametrize("method", ["celery.Task.apply_async", "celery.beat.Scheduler.apply_entry"])
@pytest.mark.parametrize(
    ("problem", "has_outbox", "is_retried"),
    [
        (caused(OperationalError(), Unavailable("down")), False, True),
        (caused(OperationalError(), UnknownOutcome("no reply")), False, True),
        (caused(RuntimeError(), Unavailable("down")), False, True),
        (caused(OperationalError(), Forbidden("no queue")), False, False),
        (sqlite3.OperationalError("unable to open database file"), True, True),
        (sqlite3.OperationalError("unable to open database file"), False, False),
        (sqlite3.OperationalError("no such table: orders"), True, False),
        (type("AlreadyQueued", (Exception,), {})(), True, False),
        (KeyError("shop"), True, False),
        (OSError("no such file"), True, False),
    ],
)
def test_only_an_outage_is_retried(monkeypatch, method, problem, has_outbox, is_retried):
    def fail(*args, **kwargs):
        raise problem

    monkeypatch.setattr(method, fail)
    monkeypatch.setattr("dida.sql.registry.databases", lambda: [object()] if has_outbox else [])
    sender = sender_for(5, {"args": [1]})
    with pytest.raises(Exception, match=type(problem).__name__) as caught:
        send_first(sender)
    assert is_final(sender.operator, caught.value) != is_retried


def test_a_task_that_leads_to_no_queue_is_dropped():
    options = {"exchange": Exchange("nowhere", "topic"), "routing_key": "x"}
    sender = sender_for(5, {"args": [1], "options": options})
    with pytest.raises(Exception, match="leads to no queue") as caught:
        send_first(sender)
    assert is_final(sender.operator, caught.value)


def test_a_worker_that_lacks_the_entry_leaves_it_to_another_attempt():
    sender = sender_for(5)
    with pytest.raises(LookupError) as caught:
        sender.send("shop:other", "a", None)
    assert not is_final(sender.operator, caught.value)


def test_beat_schedule_may_hold_a_schedule_entry(sent):
    entry = ScheduleEntry("other", "shop.echo", schedule=30, args=(1,), options={"queue": "mail"})
    app = application(result_expires=None, beat_schedule={"tick": entry})
    sender = PeriodicSender(app, "shop")
    assert [(each.name, each.every) for each in sender.periodic.schedules] == [("shop:tick", 30)]
    send_first(sender)
    assert sent[0][1]["queue"] == "mail" and "mail" in queue_names(app)


def test_a_process_sends_an_unnamed_entry_for_which_another_has_drawn_the_minute(sent):
    one, other = (PeriodicSender(unnamed(crontab(minute), 1, 2), "shop") for minute in (10, 20))
    for spec in one.periodic.schedules:
        other.send(spec.input, "a", None)
        one.send(spec.name, "a", None)  # the input that release 0.6.0 has stored
    assert [task.summary for task, _ in sent] in (["[1]", "[1]", "[2]", "[2]"], ["[2]", "[2]", "[1]", "[1]"])
