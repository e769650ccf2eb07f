"""Prints the CPU time of this process's first `delay()` in milliseconds. Arguments: the broker, and the backend."""

import sys
import time

from celery import Celery

# Redis's client imports these if they are installed, which would flatter DIDA in a development environment.
sys.modules.update(opentelemetry=None, cryptography=None)

broker, backend = sys.argv[1:]
app = Celery("load", broker=broker, backend=backend or None)
app.conf.broker_transport = "dida.celery:Transport" if broker.startswith("dida") else None


@app.task(name="load.early")
def early(seconds):
    """Stand for the task that the workers have."""


app.finalize()
_ = app.amqp  # Celery's own imports do not count
began = time.process_time()
early.delay(0)
print(1000 * (time.process_time() - began))
