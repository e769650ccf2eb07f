"""Adds each worker's thread, process and memory usage to the reply to the `workers` request."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import DeferredList

from dida.protocols.wire.messages import Status
from dida.scheduler.executions.executions import Executions
from dida.scheduler.server.workers import Workers

TIMEOUT = 1.5


async def add_usage(shown: list[dict[str, Any]], workers: Workers, executions: Executions) -> None:
    """Ask the workers in `shown` for their usage, in parallel, and add it to their entries.

    The entry of a worker that does not reply is left unchanged.
    """
    entries = [entry for entry in shown if workers[entry["id"]].there]
    asked = [workers[entry["id"]].link.ask_ok(Status(detail=True), TIMEOUT) for entry in entries]
    replies = await DeferredList(asked, consumeErrors=True)
    shares = executions.catalog.pool_shares(workers.reachable)
    for entry, (has_answered, reply) in zip(entries, replies, strict=True):
        if has_answered and "processes" in reply.object:
            entry.update({name: reply.object[name] for name in ("threads", "processes", "memory")})
            pool = entry["processes"]
            if entry["id"] in shares:  # the workers of one machine share the application's concurrency
                pool["free"] = max(0, min(pool["free"], shares[entry["id"]] - pool["used"]))
