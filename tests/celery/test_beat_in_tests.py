"""Entries of `beat_schedule` in a test's system, whose clock is not Celery's."""

import pytest
from celery.schedules import crontab

from dida.celery.periodic import PeriodicSender
from tests.celery.support.settings import application


@pytest.mark.parametrize(("options", "deadline"), [({}, None), ({"expires": 600}, None), ({}, 600)])
def test_an_entry_is_not_late_because_time_is_virtual(dida_client, options, deadline):
    entries = {"tick": {"task": "shop.tick", "schedule": crontab(), "options": options}}
    app = application(beat_schedule=entries, beat_cron_starting_deadline=deadline, result_expires=None)
    calls = []

    @app.task(name="shop.tick", shared=False)
    def tick():
        calls.append("tick")

    sender = PeriodicSender(app, "shop")
    (spec,) = sender.periodic.schedules
    dida_client.set_schedule(spec.name, spec.input, sender.operator.function, every="1d")
    dida_client.run_schedule(spec.name).value()
    assert calls == ["tick"]
