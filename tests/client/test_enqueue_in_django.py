"""`enqueue` beside Django, whose settings are global, so the checks have a process of their own."""

import subprocess
import sys

import pytest

PROGRAM = """
import warnings
import django, django.db, dida
from asgiref.sync import async_to_sync
from django.conf import settings
from django.db import connection, transaction
from dida.testing import local_client

@dida.task
def nothing() -> None: ...

@dida.task
def count() -> int:
    with connection.cursor() as cursor:
        return cursor.execute("select count(*) from orders").fetchone()[0]

with local_client(), warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always", dida.DidaWarning)
    nothing.enqueue()  # Django is imported, but has no settings
    settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
    django.setup()
    connection.cursor().execute("create table orders (id)")
    nothing.enqueue()
    with transaction.atomic():
        transaction.on_commit(lambda: nothing.enqueue())
    assert not caught, caught[0]

    with transaction.atomic():
        for _ in range(2):
            nothing.enqueue(), nothing.options(key="k", enqueue_on_commit=False).enqueue()
            nothing.options(key="k").enqueue()
    (warning,) = caught
    assert (warning.category, warning.filename) == (dida.DidaWarning, "<string>"), warning
    assert "nothing is enqueued inside a transaction" in str(warning.message)
    assert "transaction.on_commit(lambda: nothing.enqueue(...))" in str(warning.message)

    async def view():
        return await (await count.aenqueue()).value()

    with transaction.atomic(), transaction.atomic():  # a module's fixture, and the test
        connection.atomic_blocks[-1]._from_testcase = True
        connection.cursor().execute("insert into orders values (1)")
        assert count.enqueue().value() == async_to_sync(view)() == 1  # the task sees the test's rows
        with transaction.atomic():
            run = count.enqueue()
            connection.cursor().execute("insert into orders values (2)")
        connection.cursor().execute("delete from orders where id = 2")
        assert run.value() == 2
    assert len(caught) == 1, caught[-1]

    with transaction.atomic():
        async_to_sync(view)()
    assert "count is enqueued inside a transaction" in str(caught[1].message)
    assert caught[1].filename == "<string>"
"""


@pytest.mark.system
def test_it_warns_once_for_each_line_in_a_transaction_and_shares_that_of_a_test(tmp_path):
    pytest.importorskip("django")
    done = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
