"""The application in the workers' image. Its only evidence is what it prints, so the test also checks the logs."""

import itertools
import signal
import sys
import threading
import time
import uuid

from celery import Celery
from kombu.exceptions import OperationalError
from release import VERSION

import dida
from dida.errors import DidaError

app = Celery("shop", broker="dida://", backend="dida://")
app.conf.broker_transport = "dida.celery:Transport"
app.conf.task_routes = {"shop.late": {"queue": "mail"}}


def report(event, name):
    sys.stdout.write(f"<{event} {name}>\n")
    sys.stdout.flush()


def work(name, seconds):
    report("began", name)
    time.sleep(seconds)
    return name


@app.task
def once(name, seconds=0.2):
    return work(name, seconds)


@app.task(acks_late=True, reject_on_worker_lost=True)
def late(name):
    return work(name, 0.05)


@dida.flow
async def order(flow: dida.Flow, name: str) -> str:
    await flow.call(late, f"charge-{name}")
    if VERSION >= 2 and flow.patched("receipt"):
        await flow.call(late, f"receipt-{name}")
    if name == "held":
        await flow.signal("go")
    await flow.sleep(1)
    return await flow.call(late, name)


def serve():
    """Act as a web server: send work until SIGTERM, and then report the outcome of all that was acknowledged."""
    stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    results = {}
    with dida.connect() as client:
        senders = {
            "once": lambda name: once.delay(name).get,
            "late": lambda name: late.delay(name).get,
            "flow": lambda name: client.submit(order, name).value,
        }
        for kind in itertools.cycle(senders):
            name = f"{kind}-{uuid.uuid4().hex[:12]}"
            try:
                results[name] = senders[kind](name)
            except (OperationalError, DidaError) as error:
                report("refused", f"{name}: {error}")
            else:
                report("acknowledged", name)
            time.sleep(0.2)
            if stopping.is_set():
                break
        for name, result in results.items():
            try:
                report("returned", result(timeout=60))
            except Exception as error:  # noqa: BLE001 - the test judges every outcome
                report(type(error).__name__, name)
