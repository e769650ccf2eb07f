"""The tasks of the SQL rows, and the measurements that a web process takes."""

import os
import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from django.core.management import call_command
from django.db import connection, transaction
from django_tasks import task

import dida
import dida.sql

SENDERS = 50
TIMEOUT = 600
db = dida.sql.Django("default")


def insert(number):
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO items (number) VALUES (%s)", [number])


@task
def empty_task():
    pass


@dida.operator
def empty(number: int) -> None:
    pass


@dida.operator
@db.transaction
def with_receipt(number: int) -> None:
    insert(number)


@dida.operator
@transaction.atomic
def without_receipt(number: int) -> None:
    insert(number)


def migrate():
    """Create the tables."""
    call_command("migrate", verbosity=0)
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE items (id serial PRIMARY KEY, number integer)")


def latency(backend, count):
    """Return the median milliseconds of a transaction that inserts a row and enqueues a task."""
    enqueue = empty_task.using(backend=backend).enqueue
    seconds = []
    for number in range(count):
        began = time.perf_counter()
        with transaction.atomic():
            insert(number)
            enqueue()
        seconds.append(time.perf_counter() - began)
    wait_until_sent()
    return 1000 * statistics.median(seconds)


@transaction.atomic
def fill(count):
    """Put rows into the outbox."""
    for number in range(count):
        db.submit(empty, number)


@transaction.atomic
def fill_behind_lock(count, lock):
    """Put rows into the outbox, and commit them once that advisory lock is free."""
    fill(count)
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock(%s)", [lock])


def wait_until_sent():
    """Return once the outbox has no unsent row."""
    deadline = time.monotonic() + TIMEOUT
    with connection.cursor() as cursor:
        while cursor.execute("SELECT 1 FROM dida_outbox WHERE sent_at IS NULL ORDER BY sent_at, id LIMIT 1").fetchone():
            if time.monotonic() > deadline:
                raise TimeoutError("the outbox still has unsent rows")
            time.sleep(0.02)


def relay_rate(count):
    """Return the runs per second that the relay stores, from the commit of their rows."""
    with transaction.atomic(), ThreadPoolExecutor(1) as other_connection:
        fill(count)
        # An idle relay polls less often, so wake it first.
        other_connection.submit(fill, 1).result()
        other_connection.submit(wait_until_sent).result()
    began = time.perf_counter()
    wait_until_sent()
    return count / (time.perf_counter() - began)


def direct_rate(count):
    """Return the runs per second that concurrent threads store through one client."""
    with dida.connect(os.environ["DIDA_URL"]) as client, ThreadPoolExecutor(SENDERS) as pool:
        submit = client.options(durable=True).submit
        submit(empty, 0)
        began = time.perf_counter()
        list(pool.map(submit, [empty] * count, range(count)))
        return count / (time.perf_counter() - began)
