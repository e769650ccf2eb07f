"""The entries of `beat_schedule` as schedules."""

import random
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from celery.beat import BeatLazyFunc, SchedulingError, Service
from celery.exceptions import ImproperlyConfigured
from celery.schedules import crontab, schedule
from cronsim import CronSim, CronSimError

from dida.celery import beat_guard
from dida.celery.outbox import Beat
from dida.celery.periodic import PeriodicSender
from dida.celery.transport import Channel
from dida.errors import UserError
from dida.functions.context import Context
from dida.functions.link import AttemptContext, StepLink
from dida.process.clock import time_of_day
from dida.protocols.wire import calendar
from tests.celery.support.beat import sender_for
from tests.celery.support.settings import application
from tests.support.examples import examples

ZONES = ("UTC", "Europe/Berlin", "America/New_York", "Australia/Lord_Howe", "America/Santiago", "Asia/Kolkata")


def current_time():
    return datetime.fromtimestamp(time_of_day(), UTC)


def generated(rng):
    def field(first, last, stars):
        some = rng.sample(range(first, last + 1), rng.randint(1, 4))
        return "*" if rng.random() < stars else rng.choice([some, some, f"*/{rng.randint(2, 5)}"])

    hour = rng.choice([field(0, 3, 0.2), field(0, 23, 0.2)])
    return crontab(
        field(0, 59, 0.05), hour, field(0, 6, 0.6), rng.choice([field(1, 28, 0.7)] * 5 + [[29, 31]]), field(1, 12, 0.8)
    )


def before_a_change(rng, zone):
    """Return a time shortly before the clocks change, if they do."""
    time = datetime(2027, rng.choice([2, 8]), 1, tzinfo=UTC)
    offset = time.astimezone(zone).utcoffset()
    while time.year == 2027 and time.astimezone(zone).utcoffset() == offset:
        time += timedelta(hours=6)
    return time - timedelta(hours=rng.choice([7, 30, 200]), seconds=rng.randrange(3600))


@pytest.mark.parametrize("timezone", ZONES)
def test_the_next_hundred_times_are_those_of_celery(timezone):
    for seed in range(examples(25)):
        rng = random.Random(f"{timezone} {seed}")
        times = generated(rng)
        (spec,) = sender_for(times, timezone=timezone).periodic.schedules
        now = before_a_change(rng, times.tz)
        for _ in range(100):
            local = now.astimezone(times.tz)
            times.nowfun = lambda local=local: local
            expected = now + times.remaining_estimate(local)
            assert calendar.following(spec, now.timestamp()) == expected.timestamp(), (seed, spec.cron, local)
            now = expected


def test_an_older_release_cannot_misread_a_crontab():
    (spec,) = sender_for(crontab(0, 3, 1, "1-7")).periodic.schedules
    assert (spec.name, spec.cron, spec.overlap) == ("shop:tick", "celery 0 3 1-7 * 1", "allow")
    with pytest.raises(CronSimError):
        CronSim(spec.cron, datetime(2027, 1, 1))


def test_added_and_implicit_entries_get_distinct_schedules():
    app = application()
    for name in ("a b", "a  b", "a-b"):
        app.add_periodic_task(timedelta(minutes=1), app.signature("shop.echo", (1,)), name=name)
    found = {each.name: each.every or each.cron for each in PeriodicSender(app, "shop").periodic.schedules}
    assert found.pop("shop:celery.backend_cleanup") == "celery 0 4 * * *"
    assert list(found.values()) == [60, 60, 60]


def test_the_schedule_of_an_unnamed_entry_does_not_show_its_arguments():
    app = application(result_expires=None)
    app.add_periodic_task(60, app.signature("shop.echo", ("hunter2",)))
    (spec,) = PeriodicSender(app, "shop").periodic.schedules
    assert spec.name.startswith("shop:shop.echo-") and "hunter2" not in repr(spec)


def unnamed_entries(*arguments):
    app = application(result_expires=None)
    for each in arguments:
        app.add_periodic_task(60, app.signature("shop.echo", (each,)))
    return PeriodicSender(app, "shop")


def test_every_process_gives_unnamed_entries_the_same_schedules():
    one, other = (unnamed_entries(BeatLazyFunc(current_time), n).periodic for n in (1, 2))
    assert one == other and len(one.schedules) == 2


def test_a_failure_to_send_an_unnamed_entry_does_not_show_its_arguments(monkeypatch):
    monkeypatch.setattr("celery.Celery.send_task", lambda *args, **kwargs: 1 // 0)
    monkeypatch.setattr("celery.Task.apply_async", lambda *args, **kwargs: 1 // 0)
    sender = unnamed_entries("hunter2")
    with pytest.raises(SchedulingError) as caught:
        sender.send(sender.periodic.schedules[0].name, "a", None)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("times", "settings", "why"),
    [
        (type("solar", (schedule,), {})(5), {}, "class solar"),
        (schedule(3600, relative=True), {}, "relative"),
        (crontab(nowfun=current_time), {}, "nowfun"),
        (0.01, {}, "every"),
        (5, {"beat_scheduler": "django_celery_beat.schedulers:DatabaseScheduler"}, "DatabaseScheduler"),
    ],
)
def test_what_cannot_be_translated_exactly_is_refused(times, settings, why):
    with pytest.raises(UserError, match=f"{why}.*keep running celery beat"):
        sender_for(times, **settings)


def test_a_task_is_sent_as_by_beat_with_one_id_for_each_time(monkeypatch):
    sent = []
    monkeypatch.setattr(Beat, "is_running", True)  # connecting then needs no system
    monkeypatch.setattr(Channel, "_submit", lambda self, task, fields: sent.append((task, fields["queue"])))
    entry = {"args": [BeatLazyFunc(lambda: 7)], "options": {"expires": 60}}
    sender = sender_for(5, entry, task_routes=[lambda *args, **kwargs: {"queue": "mail"}])
    due = current_time() - timedelta(seconds=20)
    first, again, second = (sender.send("shop:tick", key, due) for key in "aab")
    assert first == again != second
    task, queue = sent[0]
    assert (task.id, task.summary, queue) == (first, "[7]", "mail")
    assert datetime.fromisoformat(task.headers["expires"]) == due + timedelta(seconds=60)


@pytest.mark.parametrize("is_backfill", [False, True])
def test_a_backfill_expires_from_the_present(monkeypatch, is_backfill):
    sender, dues = sender_for(5, {"options": {"expires": 60}}), []
    monkeypatch.setattr(sender, "send", lambda input, key, due: dues.append(due))
    link = StepLink(AttemptContext(scheduled=86_400.0, is_backfill=is_backfill))
    sender.operator.function(Context("r1", 0, "", None, link), "shop:tick")
    assert (dues == [None]) == is_backfill


def test_a_time_after_the_starting_deadline_is_not_sent():
    sender = sender_for(crontab(), beat_cron_starting_deadline=10)
    assert "deadline" in sender.send("shop:tick", "a", current_time() - timedelta(seconds=11))


def test_a_time_fails_if_the_code_lacks_its_entry():
    with pytest.raises(LookupError, match="shop:other"):
        sender_for(5).send("shop:other", "a", current_time())


def test_beat_refuses_to_start_even_if_it_imports_the_transport_late(tmp_path, monkeypatch):
    (tmp_path / "dida.toml").write_text(f'[app]\ncelery = "{__name__}:app"\nbeat = true\n')
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(Beat, "is_running", False)
    app = application()
    with pytest.raises(SystemExit, match="twice"):
        beat_guard.refuse_beat(SimpleNamespace(app=app))
    app.add_periodic_task(0.01, app.signature("shop.echo", (1,)))
    monkeypatch.setattr("celery.beat.signals", SimpleNamespace(beat_init=SimpleNamespace(send=lambda sender: None)))
    monkeypatch.setattr("celery.beat.Scheduler.apply_entry", lambda *args, **kwargs: pytest.fail("it has sent a task"))
    for _ in range(2):  # another scheduler class may catch the error, and connect again
        with pytest.raises(ImproperlyConfigured, match="twice"):
            Service(app, scheduler_cls="celery.beat:Scheduler").start()
