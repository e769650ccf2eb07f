import asyncio
import os
import threading
import time
from datetime import timedelta
from pathlib import Path

from asgiref.sync import async_to_sync, sync_to_async
from django.db import connections
from mysite.tasks_api import signals, task

import dida
from shop.models import Order

heard = []
order_of_arrival = []
meeting = threading.Barrier(3)


def on_signal(signal, task_result, **members):
    heard.append([task_result.id, task_result.status, *(each.exception_class_path for each in task_result.errors)])


signals.task_started.connect(on_signal)
signals.task_finished.connect(on_signal)


class OutOfStockError(Exception):
    pass


@task
def echo(*args, **kwargs):
    return [args, kwargs]


@task
async def echo_later(*args, **kwargs):
    return [args, kwargs]


@task
def same(value):
    return value


@task
def greet(name: str, times: int = 1, pause: timedelta = timedelta(0), *, order: "Missing" = None):  # noqa: F821
    return " ".join([f"Hello {name}"] * times)


@task
def clean_up():
    return "shop"


@task
def fail(how):
    if how == "result":
        return object()
    raise {
        "own": OutOfStockError("no tea\nexception class: os.system"),
        "exit": SystemExit(3),
        "model": Order.DoesNotExist(),
        "group": ExceptionGroup("both", [KeyError(), OSError()]),
        "long": ValueError("x" * 50_000),
    }[how]


@task
async def fail_later():
    raise OutOfStockError("no tea")


@task(takes_context=True, priority=3, queue_name="mail")
def about(context, number):
    result = context.task_result
    return [result.id, context.attempt, result.status, result.args, result.task.priority, result.worker_ids]


@task(takes_context=True)
@dida.operator(retries=2, backoff=0.01, name="stubborn")
def flaky(context, succeeds_at):
    if context.attempt < succeeds_at:
        raise OutOfStockError(context.attempt)
    return context.attempt


@task
@dida.operator(timeout=0.2)
async def slow():
    await asyncio.sleep(60)


@task
@dida.operator(isolation="process")
def isolated():
    return Order.objects.count() >= 0


@task
def hold(gate):
    while not os.path.exists(gate):
        time.sleep(0.01)


@task
def arrive(name):
    order_of_arrival.append(name)
    return order_of_arrival


@task
def signals_of(id):
    return [each[1:] for each in heard if each[0] == id]


@task
def nested(value):
    return same.enqueue(value).id


@task
async def nested_later(value):
    return (await same.aenqueue(value)).id


@task
async def nested_blocking(value):
    return same.enqueue(value).id


@task
async def meet():
    """Ends only if three of them have a thread at the same time."""
    await sync_to_async(meeting.wait)(20)


@task
def add_order(item):
    Order.objects.create(item=item)
    return Order.objects.count()


@task
async def add_order_later(item):
    await Order.objects.acreate(item=item)
    return await Order.objects.acount()


@dida.operator
async def count_orders() -> int:
    return await Order.objects.acount()


def query(alias, seconds):
    """Return how many queries were logged before, and the server's process."""
    logged = len(connections[alias].queries)
    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid(), pg_sleep(%s)", [seconds])
        return [logged, cursor.fetchone()[0]]


@task
def in_thread(alias, seconds):
    return query(alias, seconds)


@task
async def thread_sensitive(alias, seconds):
    return await sync_to_async(query)(alias, seconds)


@dida.operator
async def in_executor(alias: str, seconds: float) -> list[int]:
    return await sync_to_async(query, thread_sensitive=False)(alias, seconds)


@task
def under_asyncio_run(alias, seconds):
    return asyncio.run(sync_to_async(query)(alias, seconds))


@task
def under_async_to_sync(alias, seconds):
    async def main():
        return await sync_to_async(query)(alias, seconds)

    return async_to_sync(main)()


@dida.operator(loop="twisted")
async def on_reactor(alias: str, seconds: float) -> list[int]:
    return query(alias, 0)


@dida.flow
async def welcome(flow, name: str) -> str:
    return await flow.call("greet", name, 2)


@dida.flow
async def enqueues(flow) -> None:
    same.enqueue(Path.cwd().name)


@dida.task
def native(number: int) -> int:
    return number
