"""A Celery application with a test client, for tests of remote control."""

import socket

import pytest
from celery import Celery

from dida.testing import local_client

NODE = f"w1@{socket.gethostname()}"


def application(broker="dida://"):
    made = Celery("shop", broker=broker, backend="cache+memory://", set_as_current=False, fixups=[])
    made.conf.broker_transport = "dida.celery:Transport"
    return made


@pytest.fixture
def d():
    with local_client() as client:
        yield client


@pytest.fixture
def app(d):
    with application() as made:
        yield made


@pytest.fixture
def echo(app):
    @app.task(name="shop.echo", shared=False, lazy=False)
    def echo(value):
        return value

    return echo
