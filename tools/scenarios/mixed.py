"""Chains, transactions, queued runs and flows on disks, while a node is killed every 30 s.

Each client counts its operations in a record, so a lost or doubled one shows at once. s3 and w2 are never killed, so
that a leak in them shows. Retention is shortened, but nodes also remember a fixed number of ids of ended runs, which
this load would take an hour to reach. So those tables are filled first.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial
from itertools import cycle
from pathlib import Path
from threading import Event

import dida
from dida.storage.replication.records.executed import MAX_EXPIRED_SESSIONS
from tools.harness import secured
from tools.harness.memory import resident
from tools.harness.systems import DurableSystem, despite_outages
from tools.scenarios.bank import ACCOUNTS, TRANSFER, transfer

VICTIMS = ("leader", "s1", "w1", "s2")
PAUSE = 0.3
"""Seconds between two operations of a client."""
JUDGED_FROM = 600
"""The shortest run, in seconds, in which growth counts as a failure."""
GROWTH, SLACK_MIB = 1.1, 1.0
"""How far the peak of the last third may exceed that of the second."""
OPERATORS = """
@dida.operator
def echo(text: str) -> str:
    return text

@dida.operator(loop="twisted")
async def touch(ctx: dida.AsyncContext, key: str) -> None:
    if key:
        await ctx.storage.write(key, "")

@dida.operator
def up(ctx: dida.Context, key: str) -> int:
    return ctx.state.update(key, int, lambda n: n + 1)

@dida.operator
def down(ctx: dida.Context, key: str) -> int:
    return ctx.state.update(key, int, lambda n: n - 1)

@dida.flow
async def doomed(flow: dida.Flow, key: str) -> None:
    await flow.options(undo=down).map(up, [key] * 2)
    raise dida.NonRetryable("on purpose")

@dida.flow
async def saga(flow: dida.Flow, key: str) -> int:
    await flow.gather(flow.call(doomed, key), flow.sleep(0.1), return_exceptions=True)
    return await flow.call(Transfer, await flow.signal("key", str))
"""


def chain(d: dida.Client, counter: str, count: int) -> int:
    return int(d.run(counter, ["echo", "up", "echo"]).result(90).output)


def transaction(d: dida.Client, counter: str, count: int) -> int:
    def once(tx: dida.State) -> int:
        total = sum(tx.get(account, int) for account in ACCOUNTS)
        if (now := tx.get(counter, int)) == count - 1:
            now = transfer(counter, tx)
        return now if total == 100 * len(ACCOUNTS) else -total

    return despite_outages(partial(d.storage.transact, once))


def queued(d: dida.Client, counter: str, count: int) -> int:
    return int(d.options(queue="limited", queue_key=counter).submit("Transfer", counter).value(90))


def flow(d: dida.Client, counter: str, count: int) -> int:
    run = d.submit("saga", counter)
    run.signal("key", counter)
    return int(run.value(90))


def client(system: DurableSystem, work: Callable[[dida.Client, str, int], int], counter: str, over: Event) -> int:
    """Repeat one kind of operation, and return how often."""
    with system.connect() as d:
        d.state.set(counter, count := 0)
        while not over.wait(PAUSE):
            count += 1
            found = work(d, counter, count)
            assert found == count, f"{counter} is {found} after {count} operations"
    return count


async def _flood(system: DurableSystem, key: str, runs: int) -> int:
    async with await dida.aio.connect(*system.urls("scheduler").values()) as d:
        return sum([not outcome.reason async for outcome in d.map([key] * runs, ["touch"], at_once=90)])


def warm_up(system: DurableSystem, runs: int) -> None:
    """Send so many short runs through each scheduler. Those of the first also leave their ids in the storage."""
    for key in ("warm", ""):
        with system.connect() as d:
            despite_outages(partial(d.set_queue, "limited"))  # so that one leads
        done = asyncio.run(_flood(system, key, runs))
        sys.stdout.write(f"warmed up with {done} runs; killed {system.crash('leader')}\n")


def sample(system: DurableSystem) -> dict[str, float]:
    """Return the resident memory and the disk use of each node, and the memory that s3 accounts for, in MiB."""
    sizes = Counter({f"{id} RSS": resident(node.pid) for id, node in system.nodes.items()})
    sizes["s3 data"] = system.nodes["s3"].status()["memory"]
    for id in system.nodes:
        for file in (system.folder / id).rglob("*"):
            with suppress(FileNotFoundError):
                sizes[f"{id} disk"] += file.stat().st_size
    return {name: size / 2**20 for name, size in sizes.items()}


def play(system: DurableSystem, seconds: float, interval: float) -> list[dict[str, float]]:
    """Run the load, check the records after a restart of everything, and return the samples."""
    with system.connect() as d:
        d.storage.commit({}, dict.fromkeys(ACCOUNTS, "100"))
        d.set_queue("limited", concurrency=2, rate=20, per_key=1)
    works = {f"{work.__name__}/{n}": work for work in (chain, transaction, queued, flow) for n in range(2)}
    samples, over, began = [], Event(), time.monotonic()
    with ThreadPoolExecutor(len(works)) as threads:
        clients = {name: threads.submit(client, system, work, name, over) for name, work in works.items()}
        try:
            for number, victim in zip(range(1, int(seconds / interval) + 1), cycle(VICTIMS)):
                for ended in wait(clients.values(), began + number * interval - time.monotonic(), FIRST_EXCEPTION).done:
                    ended.result()
                samples.append(sample(system))
                sizes = ", ".join(f"{name} {size:.1f}" for name, size in samples[-1].items())
                sys.stdout.write(f"{number * interval:.0f} s: {sizes} MiB; killed {system.crash(victim)}\n")
        finally:
            over.set()
    counts = {name: each.result() for name, each in clients.items()}
    for node in system.nodes.values():
        node.kill()
    system.start(*system.nodes)
    with system.connect() as d:
        assert {name: d.state.get(name, int) for name in counts} == counts
        assert sum(d.state.get(account, int) for account in ACCOUNTS) == 100 * len(ACCOUNTS)
        assert not any(queue.queued or queue.running for queue in d.queues())
    sys.stdout.write(f"nothing was lost or doubled: {counts}\n")
    return samples


def growing(samples: list[dict[str, float]]) -> list[str]:
    """Print the peaks of the second and last third, and return the sizes that rose steeply."""
    third = len(samples) // 3
    before, after = (
        {name: max(each[name] for each in part) for name in part[0]}
        for part in (samples[third:-third], samples[-third:])
    )
    sys.stdout.writelines(f"peak {name}: {before[name]:.1f}, then {after[name]:.1f} MiB\n" for name in before)
    return [name for name in before if after[name] > before[name] * GROWTH + SLACK_MIB]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=JUDGED_FROM)
    parser.add_argument("--kill-every", type=float, default=30)
    parser.add_argument("--warm-up", type=int, default=MAX_EXPIRED_SESSIONS, help="runs for each scheduler")
    options = parser.parse_args()
    if secured.SECURED:
        secured.begin()
    with tempfile.TemporaryDirectory() as name:
        (operators := Path(name, "operators")).mkdir()
        (operators / "mixed.py").write_text(TRANSFER + OPERATORS)
        with DurableSystem(Path(name), scheduler="--keep-runs=100", storage="--session-ttl=120") as system:
            warm_up(system, options.warm_up)
            samples = play(system, options.seconds, options.kill_every)
    if options.seconds >= JUDGED_FROM and (names := growing(samples)):
        sys.exit(f"growing steeply: {', '.join(names)}")


if __name__ == "__main__":
    main()
