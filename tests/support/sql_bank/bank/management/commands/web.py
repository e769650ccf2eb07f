"""Stands in for a web process. It makes requests until it has committed as many as the file `quota` has bytes."""

import random
import time
from functools import cache
from pathlib import Path

from bank import tasks
from bank.models import Account, Request
from django.conf import settings
from django.core.management import BaseCommand
from django.db import connection, transaction

import dida

CLOSED_ACCOUNT = 0
ROUTES = ("celery", "django", "flow")


@cache
def client():
    return dida.connect(*settings.SCHEDULERS)


@transaction.atomic
def request_transfer(web, route):
    """Store a request and send its task. A tenth are rolled back, and a tenth of the flows must refund."""
    source, target = Account.objects.order_by("?").values_list("pk", flat=True)[:2]
    if route == "flow" and random.randrange(10) == 0:
        target = CLOSED_ACCOUNT
    cents = random.randint(1, 1000)
    request = Request.objects.create(web=web, route=route, source=source, target=target, cents=cents)
    arguments = (request.pk, source, target, cents)
    if route == "celery":
        tasks.delay(tasks.celery_transfer, *arguments)
    elif route == "django":
        tasks.django_transfer.enqueue(*arguments)
    elif settings.PROTECTED:
        tasks.db.submit(tasks.flow_transfer, *arguments)
    else:
        transaction.on_commit(lambda: client().submit(tasks.flow_transfer, *arguments))
    if random.randrange(10) == 0:
        transaction.set_rollback(True)


class Command(BaseCommand):
    def add_arguments(self, parser):
        parser.add_argument("name")

    def handle(self, name, **options):
        while True:
            try:
                committed = Request.objects.filter(web=name).count()
                while committed >= Path("quota").stat().st_size:
                    time.sleep(0.02)
                request_transfer(name, ROUTES[committed % len(ROUTES)])
            except tasks.OUTAGES:
                connection.close()
                time.sleep(0.05)
