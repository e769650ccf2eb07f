"""An empty task with a result, in the library that BENCH_LIBRARY names. As a program, it takes one measurement."""

import json
import multiprocessing
import os
import statistics
import sys
import time

SENDERS = 4
TIMEOUT = 120
LIBRARY, URL = os.environ["BENCH_LIBRARY"], os.environ.get("BENCH_BROKER", "")


def echo(number: int) -> int:
    """Return the argument."""
    return number


if LIBRARY == "dida":
    import dida

    echo = dida.task(echo)
    send = echo.enqueue
elif LIBRARY == "celery":
    from celery import Celery

    app = Celery("load", broker=URL, backend=URL)
    send = app.task(name="echo")(echo).delay
else:
    import dramatiq
    from dramatiq.brokers.redis import RedisBroker
    from dramatiq.results import Results
    from dramatiq.results.backends import RedisBackend

    broker = RedisBroker(url=URL)
    broker.add_middleware(Results(backend=RedisBackend(url=URL)))
    dramatiq.set_broker(broker)
    send = dramatiq.actor(echo, store_results=True).send


def result_of(sent):
    """Wait for a task, and return its result."""
    if LIBRARY == "dida":
        return sent.value(timeout=TIMEOUT)
    if LIBRARY == "celery":
        return sent.get(TIMEOUT)
    return sent.get_result(block=True, timeout=1000 * TIMEOUT)


def send_all(count):
    """Send tasks that all store their results, and wait for the last."""
    for number in range(count):
        sent = send(number)
    assert result_of(sent) == count - 1


def rate(count):
    """Return the tasks per second when each sender sends `count` of them."""
    with multiprocessing.get_context("fork").Pool(SENDERS) as pool:
        pool.map(send_all, [3] * SENDERS, 1)
        began = time.perf_counter()
        pool.map(send_all, [count] * SENDERS, 1)
        return SENDERS * count / (time.perf_counter() - began)


def latency(count):
    """Return the median of the milliseconds from a send to its result."""
    times = []
    for _ in range(count):
        began = time.perf_counter()
        send_all(1)
        times.append(time.perf_counter() - began)
    return 1000 * statistics.median(times)


if __name__ == "__main__":
    import native_load  # the workers know the task under this name

    print(json.dumps(getattr(native_load, sys.argv[1])(int(sys.argv[2]))))
