"""The memory that watchers take in a storage node."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import AsyncExitStack

import dida.aio
from benchmarks.common.bench import Bench
from benchmarks.common.nodes import populate, storage
from benchmarks.common.report import Beside, Figure, Row
from dida.process.shortage import raise_descriptor_limit
from tools.harness.memory import resident

WATCHERS = 1000
WRITES = 5
TIMEOUT_SECONDS = 120.0


async def resident_while_watched(port: int, pid: int) -> int:
    """Return a node's resident bytes while separate clients watch a prefix, and each has seen several changes."""
    async with asyncio.timeout(TIMEOUT_SECONDS), AsyncExitStack() as stack:
        clients = [
            await stack.enter_async_context(await dida.aio.connect(f"localhost:{port}")) for _ in range(WATCHERS)
        ]
        watches = [await client.storage.watch("key*") for client in clients]
        for number in range(WRITES):
            changes = asyncio.gather(*map(anext, watches))
            await clients[0].storage.write(f"key{number}", "changed")
            await changes

        waiting = asyncio.gather(*map(anext, watches))
        await asyncio.sleep(1)  # until the node holds a request of each
        size = resident(pid)
        await clients[0].storage.write("key0", "last")
        await waiting
        return size


def watchers(bench: Bench) -> Iterator[Row]:
    """One node in memory, with a thousand records."""
    raise_descriptor_limit()
    with storage(1) as cluster:
        port, pid = cluster.ports[1], cluster.nodes[1].pid
        populate(port)
        before = resident(pid)
        after = asyncio.run(resident_while_watched(port, pid))
    yield Row(
        group="watchers",
        what=f"a storage node's memory with {WATCHERS:,} watchers",
        dida=Figure(after / 2**20, "MiB"),
        beside=(Beside("without any", Figure(before / 2**20, "MiB")),),
    )
