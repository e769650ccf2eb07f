"""An empty task with a result, in the library that BENCH_LIBRARY names. As a program, it takes one measurement."""

import json
import multiprocessing
import os
import random
import resource
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack, nullcontext

SENDERS = 4
RANDOM_SENDERS, MEAN_PAUSE = 8, 0.03
TIMEOUT = 120
LIBRARY, URL = os.environ["BENCH_LIBRARY"], os.environ.get("BENCH_BROKER", "")


def echo(number: int) -> int:
    """Return the argument."""
    return number


if LIBRARY == "dida":
    import dida

    echo = dida.task(echo)
    send = echo.enqueue

    @dida.flow
    async def echoing(flow: dida.Flow, number: int) -> int:
        """Call the task."""
        return await flow.call(echo, number)

elif LIBRARY == "celery":
    from celery import Celery, group

    app = Celery("load", broker=URL, backend=URL)
    task = app.task(name="echo")(echo)
    send = task.delay
elif LIBRARY == "dramatiq":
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


def timed_send_all(count):
    """Return the CPU seconds that `send_all` takes."""
    before = time.process_time()
    send_all(count)
    return time.process_time() - before


def sender_cpu(count):
    """Return the senders' CPU seconds for a task, under the load of `rate`."""
    with multiprocessing.get_context("fork").Pool(SENDERS) as pool:
        pool.map(send_all, [3] * SENDERS, 1)
        return sum(pool.map(timed_send_all, [count] * SENDERS, 1)) / (SENDERS * count)


def latency(count):
    """Return the median of the milliseconds from a send to its result."""
    times = []
    for _ in range(count):
        began = time.perf_counter()
        send_all(1)
        times.append(time.perf_counter() - began)
    return 1000 * statistics.median(times)


def timed_sends(count, mean_pause=0.0):
    """Return the milliseconds that each send has taken. The pauses between them are random."""
    dice, times = random.Random(), []
    for number in range(count):
        time.sleep(dice.expovariate(1 / mean_pause) if mean_pause else 0)
        began = time.perf_counter()
        sent = send(number)
        times.append(1000 * (time.perf_counter() - began))
    result_of(sent)
    return times


def lone_send(count):
    """Return the median of the milliseconds that a send takes, with one sender that never pauses."""
    return statistics.median(timed_sends(count))


def random_send(count):
    """Return the same for senders that arrive at random, as web requests do."""
    with multiprocessing.get_context("fork").Pool(RANDOM_SENDERS) as pool:
        pool.map(send_all, [3] * RANDOM_SENDERS, 1)
        times = pool.starmap(timed_sends, [(1 + count // RANDOM_SENDERS, MEAN_PAUSE)] * RANDOM_SENDERS, 1)
    return statistics.median(each for sender in times for each in sender)


def workflow(count):
    """Return the median of the milliseconds from the start of a workflow of one call to its result."""
    times = []
    for number in range(count):
        began = time.perf_counter()
        assert result_of(echoing.enqueue(number)) == number
        times.append(time.perf_counter() - began)
    return 1000 * statistics.median(times)


def sending(count, together=True):
    """Return the tasks per second that one script sends. DIDA's are on disk at the end."""
    send_all(1)
    began = time.perf_counter()
    with dida.bulk() if LIBRARY == "dida" and together else nullcontext():
        sent = [send(number) for number in range(count)]
    seconds = time.perf_counter() - began
    assert result_of(sent[-1]) == count - 1
    return count / seconds


def sending_one_by_one(count):
    """Return the same without a bulk."""
    return sending(count, together=False)


def results_of(numbers):
    """Run a task for each number in the library's own way, and return an iterable of all results."""
    if LIBRARY == "dida":
        return echo.map(numbers)
    if LIBRARY == "celery":
        return group(task.s(number) for number in numbers).delay().get(TIMEOUT)
    if LIBRARY == "dask":
        client = sys.modules["distributed"].get_client()
        return client.gather(client.map(echo, numbers, pure=False))
    return map(result_of, [send(number) for number in numbers])


def fan_out(count):
    """Return the tasks per second from the first send to the last result."""
    with ExitStack() as stack:
        if LIBRARY == "dask":
            from distributed import Client

            stack.enter_context(Client(n_workers=2, host="127.0.0.1", dashboard_address=None))
        list(results_of(range(100)))
        began = time.perf_counter()
        assert sum(results_of(range(count))) == count * (count - 1) // 2
        return count / (time.perf_counter() - began)


def peak_memory(count):
    """Return the most MiB that a sender has during a map."""
    fan_out(count)
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def named_map(count):
    """Return the seconds of a map whose items have names. The second call with the same count resumes the first."""
    began = time.perf_counter()
    assert sum(echo.options(key=f"named-{count}").map(range(count), item_key=str)) == count * (count - 1) // 2
    return time.perf_counter() - began


def queueing(count):
    """Return the seconds in which a bulk sends tasks to a paused queue."""
    with dida.connect() as client:
        client.set_queue("paused")
        client.pause_queue("paused")
    send_all(1)
    tagged = echo.options(queue="paused", tags={"batch": "unwanted"})
    began = time.perf_counter()
    with dida.bulk():
        for number in range(count):
            tagged.enqueue(number)
    return time.perf_counter() - began


def cancelling(count):
    """Return the seconds in which the command cancels those tasks."""
    began = time.perf_counter()
    ids = subprocess.check_output([sys.executable, "-m", "dida.cli.main", "cancel", "--tag=batch=unwanted", "-ovalue"])
    assert len(ids.split()) == count
    return time.perf_counter() - began


if __name__ == "__main__":
    import native_load  # the workers know the task under this name

    print(json.dumps(getattr(native_load, sys.argv[1])(int(sys.argv[2]))))
