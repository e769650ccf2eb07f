"""A bank whose SQL steps may be left in doubt."""

from contextvars import Context
from functools import partial, wraps

import pytest
from celery import Celery

import dida
from dida.functions.fences import SqlAttempt
from dida.scheduler.ledger.leading.problems import problems_of
from dida.sql.receipts import Receipt
from dida.sql.step import StepTransaction
from dida.testing import local_client
from dida.testing.worker import _Died

once = pytest.mark.parametrize(("orm", "backend"), [("sqlalchemy", "sqlite")])
either_way = pytest.mark.parametrize("commits", [True, False])


class Bank:
    """A system whose step `credit` meets a fault just before or after its commit."""

    def __init__(self, client, db, patches):
        self.d = client
        self.db = db
        self.bodies = 0
        self.is_down = False
        self.heard = []
        self._patches = patches
        self._before(Receipt, "read", self._check_up)

    def _before(self, owner, name, action):
        original = getattr(owner, name)
        self._patches.setattr(owner, name, lambda *args: (action(), original(*args))[1])

    def _check_up(self):
        if self.is_down:
            raise ConnectionError("the database is down")

    def fault(self, commits, *actions):
        left = list(actions)

        def act():
            while left:
                left.pop(0)()

        self._before(*((StepTransaction, "value_of") if commits else (SqlAttempt, "before_commit")), act)

    def function(self):
        def credit(cents: int) -> int:
            self.bodies += 1
            self.db.current().insert("accounts", id=self.bodies, cents=cents)
            return cents

        @wraps(credit)
        async def awaited(cents):
            return await self.db.call_async(partial(credit, cents))

        return self.db.transaction(awaited if self.db.is_async else credit)

    def submit(self):
        run = self.d.options(durable=True).submit(dida.operator(self.function()), 5)
        self.d.advance(3)
        return run

    @property
    def job(self):
        return next(job for job in self.d.system.durable.ledger.jobs.all.values() if job.operator == "credit")

    @property
    def state(self):
        return self.job.phase, len(self.db.rows("SELECT id FROM accounts"))

    @property
    def problems(self):
        return " ".join(problems_of(self.d.system.durable.ledger, ()))

    def cancel(self):
        Context().run(self.d.find(self.job.id).cancel)

    def go_down(self):
        self.is_down = True


def raising(error):
    def action():
        raise error

    return action


die = raising(_Died)


@pytest.fixture
def bank(db, monkeypatch):
    with local_client() as client:
        yield Bank(client, db, monkeypatch)


@pytest.fixture
def send(bank):
    """Sends `credit` as a Celery task with a callback and an errback."""
    with Celery("bank", broker="dida://", backend="dida://", set_as_current=False, fixups=[]) as app:
        app.conf.broker_transport = "dida.celery:Transport"
        task = partial(app.task, shared=False, lazy=False)

        @task(name="hear")
        def hear(*words):
            bank.heard.append(words[-1])

        credit = task(bank.function(), name="credit")
        yield partial(credit.apply_async, (5,), link=hear.si("callback"), link_error=hear.si("errback"))
