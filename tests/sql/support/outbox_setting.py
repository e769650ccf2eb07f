"""A Celery application that sends through the outbox."""

import pytest
from celery import Celery


@pytest.fixture
def app(db):
    task_class = "celery.contrib.django.task:DjangoTask"
    with Celery(broker="dida://", backend="dida://", set_as_current=False, task_cls=task_class, fixups=[]) as app:
        app.conf.update(broker_transport="dida.celery:Transport", broker_transport_options={"outbox": "default"})
        yield app


@pytest.fixture
def echo(app):
    @app.task(name="echo", shared=False, calls=[], lazy=False)
    def echo(value):
        echo.calls.append(value)
        return value

    return echo
