"""The Celery application of the system tests. Its tasks note what happens in files."""

import os
import signal
import time

from celery import Celery, signals
from celery.exceptions import SoftTimeLimitExceeded
from celery.utils.log import get_task_logger

app = Celery("jobs", broker="dida://", backend="dida://", set_as_current=False)
app.conf.broker_transport = "dida.celery:Transport"
heard = []

for name in ("worker_init", "worker_process_init", "after_setup_task_logger", "worker_ready"):
    getattr(signals, name).connect(lambda name=name, **_: heard.append(name), weak=False)


def note(file, text):
    with open(file, "a") as log:
        log.write(f"{text}\n")


@app.task(name="jobs.signals")
def signals_heard():
    get_task_logger("some.library").info("logged")
    return heard


@app.task(name="jobs.errback")
def errback(request, problem, traceback):
    note(request.args[0], type(problem).__name__)


@app.task(name="jobs.sleep")
def sleep(file):
    signal.alarm(0)
    note(file, "began")
    try:
        time.sleep(600)
    except SoftTimeLimitExceeded:
        return "interrupted"


@app.task(name="jobs.stubborn")
def stubborn(file):
    try:
        note(file, os.getpid())
        time.sleep(600)
    finally:
        note(file, "finally")
        time.sleep(600)


@app.task(name="jobs.total", acks_late=True, reject_on_worker_lost=True)
def total(numbers):
    return sum(numbers)


def hang_once(self, file):
    is_first = not os.path.exists(file)
    note(file, f"{os.getpid()} {self.request.hostname.partition('@')[0]}")
    time.sleep(600 * is_first)
    return self.request.delivery_info["redelivered"]


def work(self, file, number):
    note(file, f"{number} {self.request.retries} {os.getpid()}")
    time.sleep(0.005)
    if number % 10 == 0 and not self.request.retries:
        raise self.retry(countdown=0.1)
    return number


KINDS = {"early": {}, "late": {"acks_late": True}, "safe": {"acks_late": True, "reject_on_worker_lost": True}}
for kind, options in KINDS.items():
    for function in (hang_once, work):
        app.task(function, name=f"jobs.{kind}.{function.__name__}", bind=True, **options)
