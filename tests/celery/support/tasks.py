"""A Celery application with a simple task, on a test client."""

import pytest
from celery import Celery

from dida.testing import local_client


@pytest.fixture
def d():
    with local_client() as client:
        yield client


@pytest.fixture
def app(d):
    with Celery("shop", broker="dida://", backend="cache+memory://", set_as_current=False, fixups=[]) as made:
        made.conf.broker_transport = "dida.celery:Transport"
        yield made


@pytest.fixture
def task(app):
    return lambda **options: app.task(shared=False, lazy=False, **options)


@pytest.fixture
def add(task):
    @task(name="shop.add")
    def add(x, y):
        return x + y

    return add


def runs_of(d, result):
    return [d.find(each["run"]) for each in d.runs(tags={"task_id": result.id}).runs]
