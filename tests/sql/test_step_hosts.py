"""SQL steps of every framework commit once in real runners, whose processes die just after the commit."""

import pytest

from tests.sql.support.step_hosts import SETTINGS
from tools.harness.systems import DurableSystem

pytestmark = [pytest.mark.system, pytest.mark.long]

SHOP = """
import os
from asgiref.sync import sync_to_async
from celery import Celery, shared_task
from django.db import transaction
from django_tasks import task
import dida

app = Celery("shop", broker="dida://")
db = dida.sql.Django()

def pay():
    db.current().execute("UPDATE accounts SET cents = cents + 1")
    transaction.on_commit(lambda: os._exit(1))
    return db.current().rows("SELECT cents FROM accounts")[0]

@shared_task(name="celery_task", bind=True, autoretry_for=(KeyError,))
@db.transaction
def celery_task(self):
    return pay()

@task(takes_context=True)
@dida.operator(name="django_task", retries=1)
@db.transaction
def django_task(context):
    return pay()

@task
@dida.operator(name="async_task", retries=1)
@db.transaction
async def async_task():
    return await sync_to_async(pay)()

@dida.operator(retries=1, isolation="pool")
@db.transaction
def pooled():
    return pay()

@dida.operator(retries=1, isolation="process")
@db.transaction
def isolated():
    return pay()

@dida.operator
@db.transaction(isolation="serializable")
def increment() -> int:
    cents = db.current().rows("SELECT cents FROM accounts")[0][0] + 1
    db.current().execute("UPDATE accounts SET cents = :cents", cents=cents)
    return cents
"""


@pytest.mark.parametrize(("orm", "backend"), [("django", "postgresql")])
def test_every_host_commits_once(site, db, tmp_path):
    db.execute("INSERT INTO accounts VALUES (1, 0)")
    (tmp_path / "settings.py").write_text(f"{SETTINGS}DATABASES = {{'default': {site.django_database!r}}}")
    (tmp_path / "shop.py").write_text(SHOP)
    worker = "--django settings --celery shop --modules shop --processes 1"
    with DurableSystem(tmp_path, "s1 w1 sc1", worker=worker) as system, system.connect() as client:
        for number, name in enumerate(["celery_task", "django_task", "async_task", "pooled", "isolated"], 1):
            assert client.submit(name).value(60) == [number]
        assert client.run("", ["pooled"]).result(60).output == "[6]"
        contenders = [client.submit("increment") for _ in range(50)]
        assert sorted(run.value(60) for run in contenders) == list(range(7, 57))
    assert db.rows("SELECT cents FROM accounts") == [(56,)]
