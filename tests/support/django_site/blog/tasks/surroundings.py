"""Tasks that report on their cache, and tasks that end badly. The signals of the latter go to a file."""

import asyncio
import os
import threading
import time
from uuid import uuid4

from django.core.cache import caches
from mysite.tasks_api import signals, task
from shop.models import Order

import dida

meeting = threading.Barrier(3)


@task
def cache_backend(meet=False):
    if meet:
        meeting.wait(20)
    return vars(caches["default"]).setdefault("identity", uuid4().hex)


@task
async def cache_backend_async():
    return cache_backend.func()


def write_signal(task_result, **members):
    if task_result.task.name.startswith(("ends_badly", "crashes")):
        Order.objects.count()
        words = [task_result.status, *(each.exception_class_path for each in task_result.errors)]
        with open(task_result.args[0], "a") as file:
            file.write(" ".join(words) + "\n")


signals.task_started.connect(write_signal)
signals.task_finished.connect(write_signal)


def misbehave(file, how):
    if how == "retry":
        with open(file) as signals_so_far:
            if len(signals_so_far.readlines()) == 1:
                raise dida.Retry(after=0.01)
        return
    if how == "crash":
        os._exit(1)
    time.sleep(1.1)
    while how == "hang" and not os.path.exists(f"{file}.release"):
        time.sleep(0.01)


@task
@dida.operator(timeout=1)
def ends_badly(file, how, /):
    misbehave(file, how)


@task
@dida.operator(timeout=1)
async def ends_badly_async(file, how, /):
    if how == "wait":
        await asyncio.Event().wait()
    misbehave(file, how)


@task
@dida.operator(timeout=1, isolation="process")
def ends_badly_isolated(file, how, /):
    misbehave(file, how)


@task
def crashes(file, how, /):
    misbehave(file, how)


@task
@dida.operator(isolation="process")
def crashes_isolated(file, how, /):
    misbehave(file, how)
