"""A Celery application that records how its tasks end."""

from contextlib import contextmanager
from contextvars import Context

import pytest
from celery import Celery
from celery.backends.cache import CacheBackend

from dida.celery import transport
from dida.celery.store import ResultStore
from dida.functions import decisions
from dida.functions.warnings import collector
from dida.testing import local_client
from dida.testing.worker import _Died


class Shop:
    """An application whose task `subject` meets a fault at one of the points where it talks to another process."""

    def __init__(self, client, app, patches):
        self.d = client
        self.app = app
        self.heard = []
        self.bodies = 0
        self.records = []
        self.fault = None
        self.left = 0
        self._attempt = None
        self.ship = self.task(lambda value: self.heard.append("ship") or value, "ship")
        self.refund = self.task(lambda id: self.heard.append("refund"), "refund")
        for owner, name in [(decisions, "_record"), (transport, "submit"), (ResultStore, "put"), (CacheBackend, "set")]:
            patches.setattr(owner, name, self._watched(getattr(owner, name)))

    def task(self, function, name, **options):
        function.__name__ = name
        return self.app.task(function, name=name, shared=False, lazy=False, **options)

    def subject(self, body, **options):
        def subject(task):
            self.bodies += 1
            self._attempt = self._attempt or collector.get()
            return body(task)

        return self.task(subject, "subject", bind=True, **options).s()

    def send(self, signature):
        result = signature.apply_async(link=self.ship.s(), link_error=self.refund.s())
        self.d.advance(10)
        return result

    def _watched(self, function):
        def watched(*args, **kwargs):
            if function.__name__ == "_record":
                self.records.append(args[1])
            self._boundary()
            result = function(*args, **kwargs)
            self._boundary()
            return result

        return watched

    def _boundary(self):
        if self._attempt is not None and collector.get(None) is self._attempt:
            self.left -= 1
            if self.left == 0:
                self.fault(self)

    @property
    def job(self):
        return next(job for job in self.d.system.durable.ledger.jobs.all.values() if job.operator == "subject")

    def meanwhile(self, work):
        Context().run(work)

    def kill(self):
        raise _Died

    def pause(self):
        """Stand still while a new leader gives the task to another worker."""
        self.meanwhile(self.d.system.durable.crash)
        self.meanwhile(self.d.system.durable.settle)

    def cancel(self):
        self.meanwhile(self.d.find(self.job.id).cancel)


@contextmanager
def open_shop(backend="dida://"):
    app = Celery("shop", broker="dida://", backend=backend, set_as_current=False, fixups=[])
    app.conf.broker_transport = "dida.celery:Transport"
    with local_client() as client, app, pytest.MonkeyPatch.context() as patches:
        yield Shop(client, app, patches)


@pytest.fixture
def shop():
    with open_shop() as opened:
        yield opened


def kill_after_the_decision(shop):
    shop.fault, shop.left = Shop.kill, 2
