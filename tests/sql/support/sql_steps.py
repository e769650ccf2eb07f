"""Accounts in a database, and an SQL step that changes them."""

from functools import partial, wraps

import pytest

import dida
from dida.testing import Crash
from tests.support.sql_sites import BACKENDS

AFTER_COMMIT = Crash(0, sql_commit=1)
on_servers = pytest.mark.parametrize(
    "backend", [pytest.param(name, marks=pytest.mark.system) for name in BACKENDS if name != "sqlite"]
)
once = pytest.mark.parametrize(("orm", "backend"), [("sqlalchemy", "sqlite")])


@pytest.fixture(autouse=True)
def _account(db):
    db.execute("INSERT INTO accounts VALUES (1, 0)")


def add(db, cents):
    db.current().execute("UPDATE accounts SET cents = cents + :cents WHERE id = 1", cents=cents)


def balance(db):
    return db.rows("SELECT cents FROM accounts WHERE id = 1")[0][0]


def keys(db):
    return sorted(key for (key,) in db.rows("SELECT step_key FROM dida_receipts WHERE digest IS NOT NULL"))


@pytest.fixture
def step(db):
    """A decorator that makes an SQL step of a blocking function, as an `async def` if the sessions are async."""

    def decorate(function, isolation=None, is_async=db.is_async, **options):
        @wraps(function)
        async def awaited(*args, **kwargs):
            return await db.call_async(partial(function, *args, **kwargs))

        return dida.operator(db.transaction(awaited if is_async else function, isolation=isolation), **options)

    return decorate
