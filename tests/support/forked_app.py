"""A Celery application with Django that notes its imports and the worker's signals in the file `events`."""

import atexit
import os
import signal
import subprocess
import sys
import threading
import time

import billiard
from celery import Celery, signals
from celery.worker.control import control_command
from django.db import connection

import dida

app = Celery("forked", broker="dida://", backend="dida://", fixups=[])  # Celery's fixup would close connections too
app.conf.update(broker_transport="dida.celery:Transport", worker_concurrency=2, worker_max_tasks_per_child=1)
client = dida.connect(os.environ["SCHEDULER"])
client.state.set("imported", True)
inherited_modules = set()
lock = threading.Lock()
os.register_at_fork(after_in_child=lambda: inherited_modules.update(sys.modules))


def note(event):
    with open("events", "a") as file:
        file.write(f"{event} {os.getpid()}\n")


note("import")
atexit.register(note, "atexit")
for name in signals.__all__:
    if name.startswith(("worker_", "celeryd_")):
        getattr(signals, name).connect(lambda name=name, **_: note(name), weak=False)


@signals.worker_before_create_process.connect
def open_connection(**_):
    connection.cursor().execute("create temporary table if not exists of_parent (id)")


@signals.worker_init.connect
def load_plugins(**_):
    @app.task(name="plugin")
    def plugin():
        return "hello"


@control_command()
def hold_lock(state, until):
    with lock:
        note("command")
        while not os.path.exists(until):
            time.sleep(0.05)
    return {"ok": os.getpid()}


@app.task(name="take_lock")
def take_lock():
    return lock.acquire(blocking=False)


@app.task(name="index")
def index():
    return billiard.current_process().index


@app.task(name="use_connections")
def use_connections():
    tables = connection.cursor().execute("select name from sqlite_temp_master").fetchall()
    return tables, [client.state.update("count", int, lambda count: count + 1, default=0) for _ in range(5)]


@app.task(name="new_modules", bind=True)
def new_modules(self):
    self.update_state(state="PROGRESS")
    index.delay()
    return sorted(sys.modules.keys() - inherited_modules)


@app.task(name="launch")
def launch():
    subprocess.Popen(["timeout", "60", "sh", "-c", "until [ -e go ]; do sleep 0.05; done; echo hi; touch uploaded"])
    return os.getpid()


@app.task(name="terminated")
def terminated():
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(3)


def hang_once(file):
    if not os.path.exists(file):
        open(file, "w").close()
        time.sleep(600)
    return "again"


app.task(hang_once, name="early")
app.task(hang_once, name="late", acks_late=True)
