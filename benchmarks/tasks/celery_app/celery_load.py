"""One Celery application for DIDA and for Celery's own worker. As a program, it takes one measurement."""

import json
import marshal
import multiprocessing
import os
import secrets
import statistics
import sys
import tempfile
import time
import uuid
from contextlib import nullcontext
from pathlib import Path

from celery import Celery

SENDERS = 4
BACKLOG_STEP = 100
"""A sender with a bounded backlog has at most twice as many tasks waiting."""
TIMEOUT = 120
URL = os.environ.get("BENCH_BROKER", "dida://")
app = Celery("load", broker=URL, backend=URL)
app.conf.broker_transport = "dida.celery:Transport" if URL.startswith("dida") else None
app.conf.update(json.loads(os.environ.get("BENCH_SETTINGS", "{}")))

if database := os.environ.get("BENCH_DATABASE"):
    import django
    from django.conf import settings

    has_outbox = URL.startswith("dida")
    settings.configure(
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": database}},
        INSTALLED_APPS=["dida.sql.django"] if has_outbox else [],
    )
    django.setup()
    app.conf.broker_transport_options = {"outbox": "default"} if has_outbox else {}

# This imitates a large application. The garbage collector tracks these objects, and so can make shared pages private.
MODULE = "\n".join(f"def view{n}(request, page={n}): return [request, page, 'text {n}']" for n in range(100))
MODULES = [{} for _ in range(int(os.environ.get("BENCH_MODULES", "0")))]
for number, namespace in enumerate(MODULES):
    if number % 2 == 0:  # this share of compiling makes the import take a few seconds
        bytecode = marshal.dumps(compile(MODULE, "module", "exec"))
    exec(marshal.loads(bytecode), namespace)


def work(seconds):
    """Wait, as a task does for a database or another service."""
    if seconds:
        time.sleep(seconds)


early = app.task(name="load.early")(work)
late = app.task(name="load.late", acks_late=True)(work)


@app.task(name="load.confirm")
def confirm(order, email, language="en"):
    """Take a few short arguments, and return a small result."""
    return {"order": order, "sent": True}


@app.task(name="load.meet")
def meet(folder, slots):
    """Hold a slot until so many processes have begun this task."""
    Path(folder, str(os.getpid())).touch()
    deadline = time.monotonic() + TIMEOUT
    while len(os.listdir(folder)) < slots:
        if time.monotonic() > deadline:
            raise TimeoutError(f"fewer than {slots} tasks run at once")
        time.sleep(0.05)


def migrate():
    """Create the outbox's tables."""
    from django.core.management import call_command

    call_command("migrate", verbosity=0)
    return {}


def warm(slots):
    """Return once every slot has run a task."""
    with tempfile.TemporaryDirectory() as folder:
        for result in [meet.delay(folder, slots) for _ in range(slots)]:
            result.get(TIMEOUT)
    return {}


def send(count, seconds, acks_late):
    """Send tasks, and wait for the last. The others store no result."""
    task = late if acks_late else early
    for _ in range(count - 1):
        task.apply_async([seconds], ignore_result=True)
    task.delay(seconds).get(TIMEOUT)


def rate(count, seconds, acks_late):
    """Return the tasks per second when each sender sends `count` of them."""
    with multiprocessing.get_context("fork").Pool(SENDERS) as pool:
        pool.starmap(send, [(3, 0, acks_late)] * SENDERS, 1)
        began = time.perf_counter()
        pool.starmap(send, [(count, seconds, acks_late)] * SENDERS, 1)
        return {"rate": SENDERS * count / (time.perf_counter() - began)}


def send_orders(orders):
    """Send a task for each number with a bounded backlog, and wait for the last."""
    pending = []
    for at in range(0, len(orders), BACKLOG_STEP):
        for order in orders[at : at + BACKLOG_STEP]:
            result = confirm.delay(order, f"user{order}@example.com", language="de")
        pending.append(result)
        if len(pending) > 1:
            pending.pop(0).get(TIMEOUT)
    for result in pending:
        result.get(TIMEOUT)


def steady(count):
    """Run so many tasks that store their results."""
    with multiprocessing.get_context("fork").Pool(SENDERS) as pool:
        pool.map(send_orders, [range(first, count, SENDERS) for first in range(SENDERS)], 1)
    return {}


def store_result(task_id):
    """Run a task with that id."""
    confirm.apply_async([0, "first@example.com"], task_id=task_id).get(TIMEOUT)
    return {}


def has_result(task_id):
    """Return whether the result of that task can be read."""
    return {"found": app.AsyncResult(task_id).successful()}


def copy_results(count):
    """Store a task's result in Redis under so many new ids, as Celery's backend does."""
    backend, result = app.backend, confirm.delay(count, "last@example.com")
    result.get(TIMEOUT)
    value = backend.get(backend.get_key_for_task(result.id))
    for first in range(0, count, 1000):
        with backend.client.pipeline(transaction=False) as pipeline:
            for _ in range(min(1000, count - first)):
                pipeline.setex(backend.get_key_for_task(str(uuid.uuid4())), backend.expires, value)
            pipeline.execute()
    return {}


def send_large(size):
    """Send a task with an argument of so many random characters."""
    confirm.delay(0, secrets.token_hex(size // 2))


def enqueue(count, size):
    """Send so many tasks with large arguments, without waiting for them."""
    with multiprocessing.get_context("fork").Pool(SENDERS) as pool:
        pool.map(send_large, [size] * count)
    return {}


def sending(count, together):
    """Return the tasks per second that one script sends, perhaps in a bulk."""
    import dida

    early.delay(0).get(TIMEOUT)
    began = time.perf_counter()
    with dida.bulk() if together else nullcontext():
        sent = [early.delay(0) for _ in range(count)]
    seconds = time.perf_counter() - began
    sent[-1].get(TIMEOUT)
    return {"rate": count / seconds}


def latency(count):
    """Return the medians of `delay()` and of `delay().get()` in milliseconds."""
    sent, done = [], []
    for _ in range(count):
        began = time.perf_counter()
        result = early.delay(0)
        sent.append(time.perf_counter() - began)
        result.get(TIMEOUT)
        done.append(time.perf_counter() - began)
    return {"delay()": 1000 * statistics.median(sent), "delay().get()": 1000 * statistics.median(done)}


if __name__ == "__main__":
    measure = globals()[sys.argv[1]]
    print(json.dumps(measure(*json.loads(sys.argv[2]))))
