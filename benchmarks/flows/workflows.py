"""Workflows of three steps on DBOS or Temporal, with client and worker in this process.

    python -m benchmarks.flows.workflows NAME ADDRESS

It prints a line when it is ready, and answers each line `MEASUREMENT COUNT` with a number. It imports nothing of DIDA.
"""

from __future__ import annotations

import asyncio
import importlib
import importlib.util
import sys
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from random import randrange
from statistics import median
from timeit import repeat
from uuid import uuid4

AT_ONCE = 50
POLL = 0.05
"""Seconds between DBOS's polls of its queue. Its default of one second would dominate a short measurement."""


def _serve(
    flows: Mapping[str, Callable[[], object]],
    drain: Callable[[], None] = lambda: None,
    **batches: Callable[[int], None],
) -> None:
    """`flows` are by the prefix of their measurements. `drain` waits for the work that one has left."""

    def concurrently(run: Callable[[], object], count: int) -> None:
        with ThreadPoolExecutor(AT_ONCE) as pool:
            list(pool.map(lambda _: run(), range(count)))

    for prefix, run in flows.items():
        batches[f"{prefix}rate"] = partial(concurrently, run)
        concurrently(run, 20)
    drain()
    print("ready", flush=True)
    for what, count in map(str.split, sys.stdin):
        if what.endswith("p50"):
            times = repeat(flows[what.removesuffix("p50")], number=1, repeat=int(count))
            drain()
            print(1000 * median(times), flush=True)
        else:
            begun = time.perf_counter()
            batches[what](int(count))
            print(int(count) / (time.perf_counter() - begun), flush=True)


def _dbos(url: str) -> None:
    dbos = importlib.import_module("dbos").DBOS

    def empty(text: str) -> str:
        return ""

    def job(text: str) -> str:
        return ""

    def three() -> None:
        for _ in range(3):
            step("")

    def count(key: int) -> None:
        sql = "insert into counts values (:key, 1) on conflict (key) do update set n = counts.n + 1"
        source.sql_session().execute(text(sql), {"key": key})

    def create() -> None:
        source.sql_session().execute(text("create table counts (key int primary key, n int)"))

    def updates(key: int) -> None:
        for _ in range(3):
            update(key)

    def enqueue(count: int, senders: int = 1) -> None:
        with ThreadPoolExecutor(senders) as pool:
            handles = list(pool.map(lambda _: queue.enqueue(queued, "x" * 100), range(count)))
        handles[-1].get_result(polling_interval_sec=POLL)
        drain()

    def drain() -> None:
        while dbos.list_queued_workflows(limit=1):
            time.sleep(POLL)

    dbos(config={"name": "bench", "system_database_url": url, "log_level": "ERROR"})
    step, queued, flow = dbos.step()(empty), dbos.workflow()(job), dbos.workflow()(three)
    source = importlib.import_module("dbos").SQLAlchemyDatasource.create(url.removesuffix("bench") + "postgres")
    text = importlib.import_module("sqlalchemy").text
    update, updating = source.transaction(count), dbos.workflow()(updates)
    set_up = source.transaction(create)
    dbos.launch()
    set_up()
    queue = dbos.register_queue("jobs", polling_interval_sec=POLL)
    enqueue(5)
    flows = {
        "": flow,
        "updates-": lambda: updating(randrange(1000)),
        "enqueue-": partial(queue.enqueue, queued, "x" * 100),
    }
    _serve(flows, drain, **{f"queue-{senders}": partial(enqueue, senders=senders) for senders in (1, AT_ONCE)})


class Three:
    """Temporal's workflow, which may not be a local class."""

    async def run(self) -> None:
        execute = importlib.import_module("temporalio.workflow").execute_activity
        for _ in range(3):
            await execute("empty", "", start_to_close_timeout=timedelta(seconds=60))


async def _temporal(address: str) -> None:
    names = ("activity", "client", "worker", "workflow")
    activity, clients, worker, workflow = (importlib.import_module(f"temporalio.{name}") for name in names)

    async def empty(text: str) -> str:
        return ""

    def run() -> None:
        work = client.execute_workflow("Three", id=uuid4().hex, task_queue="bench")
        asyncio.run_coroutine_threadsafe(work, loop).result(60)

    workflow.run(Three.run)
    flow = workflow.defn(sandboxed=False)(Three)
    client, loop = await clients.Client.connect(address), asyncio.get_running_loop()
    async with worker.Worker(client, task_queue="bench", workflows=[flow], activities=[activity.defn(empty)]):
        await asyncio.to_thread(_serve, {"": run})


def main(name: str, address: str) -> None:
    """Serve measurements until standard input ends."""
    package = "dbos" if name == "dbos" else "temporalio"
    if importlib.util.find_spec(package) is None:
        raise SystemExit(f"{package} is not installed (pip install '.[bench]')")
    if name == "dbos":
        _dbos(address)
    else:
        asyncio.run(_temporal(address))


if __name__ == "__main__":
    main(*sys.argv[1:])
