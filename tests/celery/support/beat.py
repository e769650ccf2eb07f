"""Builds the sender of Celery's periodic tasks."""

from dida.celery.periodic import PeriodicSender
from tests.celery.support.settings import application


def sender_for(times, entry=None, **settings):
    entries = {"tick": {"task": "shop.echo", "schedule": times, **(entry or {})}}
    return PeriodicSender(application(**{"beat_schedule": entries, "result_expires": None, **settings}), "shop")
