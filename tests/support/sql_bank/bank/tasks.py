"""A transfer in three forms, none of which is idempotent: two Celery tasks, one Django task, and a flow."""

from functools import partial

from celery import Celery
from django.conf import settings
from django.db import InterfaceError, OperationalError, transaction
from django.db.models import F
from django_tasks import task

import dida
import dida.sql
from bank.models import Account, Entry

app = Celery("bank")
app.config_from_object("django.conf:settings", namespace="CELERY")
db = dida.sql.Django("default") if settings.PROTECTED else None
atomic = db.transaction if settings.PROTECTED else transaction.atomic

OUTAGES = (InterfaceError, OperationalError)
celery_task = partial(app.task, autoretry_for=OUTAGES, max_retries=100, default_retry_delay=1)
operator = dida.operator(retries=10, retry_on=OUTAGES, backoff=0.5)


def delay(celery_task, *arguments):
    if settings.PROTECTED:
        celery_task.delay(*arguments)
    else:
        transaction.on_commit(partial(celery_task.delay, *arguments))


def book(request, account, cents):
    Entry.objects.create(request=request, account=account, cents=cents)
    if not Account.objects.filter(pk=account).update(balance=F("balance") + cents):
        raise LookupError(f"account {account} is closed")


@celery_task
@atomic
def celery_transfer(request, source, target, cents):
    book(request, source, -cents)
    delay(celery_credit, request, target, cents)


@celery_task
@atomic
def celery_credit(request, target, cents):
    book(request, target, cents)


@task
@operator
@atomic
def django_transfer(request: int, source: int, target: int, cents: int) -> None:
    for account, change in sorted([(source, -cents), (target, cents)]):
        book(request, account, change)


@operator
@atomic
def debit(request: int, account: int, cents: int) -> None:
    book(request, account, -cents)


@operator
@atomic
def credit(request: int, account: int, cents: int) -> None:
    book(request, account, cents)


@dida.flow
async def flow_transfer(flow: dida.Flow, request: int, source: int, target: int, cents: int) -> None:
    await flow.options(undo=credit).call(debit, request, source, cents)
    await flow.call(credit, request, target, cents)
