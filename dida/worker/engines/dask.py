"""Dask distributed as an engine: `dask=tcp://HOST:8786`, the address of its scheduler.

With `tls://` the certificates are those of Dask's own configuration (`distributed.comm.tls`).
"""

from __future__ import annotations

import math
from asyncio import wait_for
from collections import deque
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any

from dida.functions.needs import Amounts, canonical, fits
from dida.worker.engines.engine import (
    CONNECT_TIMEOUT_SECONDS,
    MAX_PROBED_PROCESSES,
    EngineAway,
    EngineRefused,
    Execute,
    Look,
    OnOver,
    Survey,
    in_one_line,
)

VERSIONS_TIMEOUT = 2.0
"""Seconds for all Dask workers to report their versions."""


class Dask:
    """A client of one Dask scheduler."""

    def __init__(self, address: str, execute: Execute, look: Look) -> None:
        self._address = address
        self._execute = execute
        self._look = look
        self._loop: Any = None
        """The event loop thread, which is reused by every client that this object creates."""
        self._client: Any = None
        self._futures: dict[str, Any] = {}
        self._submissions = count()
        """A counter that makes Dask's keys unique, so that a resubmitted task does not get its cancelled future."""
        self._workers: dict[str, Any] = {}
        self._pinned: dict[str, list[str]] = {}
        """For each task whose needs Dask cannot reserve, the addresses of the workers that are large enough."""
        self._mismatch = ""

    def connect(self, look: str) -> None:
        """Connect to the scheduler, and test whether its workers can execute steps.

        Busy workers are ignored. An idle worker that does not reply counts as failed only if the versions differ.
        """
        from distributed import Client, as_completed
        from distributed.utils import LoopRunner

        self.close()
        if self._loop is None:
            self._loop = LoopRunner()
            self._loop.start()
        try:
            self._mismatch = self._loop.run_sync(self._compare_versions, callback_timeout=2 * CONNECT_TIMEOUT_SECONDS)
            self._client = Client(
                self._address, timeout=CONNECT_TIMEOUT_SECONDS, set_as_default=False, name="dida", loop=self._loop.loop
            )
            self._workers = self._current_workers()
            workers = list(self._workers)[:MAX_PROBED_PROCESSES]
            found = {w: self._client.submit(self._look, look, workers=[w], pure=False, retries=0) for w in workers}
            with suppress(TimeoutError):
                deque(
                    as_completed(list(found.values()), loop=self._client.loop, timeout=CONNECT_TIMEOUT_SECONDS),
                    maxlen=0,
                )
            problems = {worker: _problem(worker, future) for worker, future in found.items() if future.done()}
        except Exception as problem:  # noqa: BLE001 - a scheduler of another version may raise anything
            if self._mismatch and not isinstance(problem, OSError):
                raise EngineRefused(f"{self._mismatch}: install the same") from None
            raise EngineAway(in_one_line(problem)) from None
        if self._mismatch and _incompatible(found, self._workers):
            raise EngineRefused(f"{self._mismatch}: install the same")
        if problems and all(problems.values()):
            raise EngineRefused(next(iter(problems.values())))

    def survey(self) -> Survey:
        """Return the capacities of the Dask workers.

        A task may be restricted to certain workers. If they have all left, cancel the task, so that it can be resent.
        """
        try:
            workers = self._current_workers()
            if workers.keys() != self._workers.keys():
                self._mismatch = self._loop.run_sync(
                    self._compare_versions, callback_timeout=2 * CONNECT_TIMEOUT_SECONDS
                )
            first, self._workers = workers and not self._workers, workers
            for key in [key for key, pinned in self._pinned.items() if workers.keys().isdisjoint(pinned)]:
                self.abandon(key, begun=False)
        except Exception as problem:  # noqa: BLE001 - as in `submit`
            raise EngineAway(f"no reply from {self._address} ({in_one_line(problem)})") from None
        if first and self._mismatch:  # connect again, now that a probe can run
            raise EngineAway(self._mismatch)
        return Survey(list(map(_capacity, workers.values())), self._mismatch)

    def _current_workers(self) -> Any:
        """Ask the scheduler for its workers. This avoids `Client.scheduler_info`, which would hide a dead scheduler."""
        if self._client.status != "running":
            raise ConnectionError("the connection is lost")
        return self._client.sync(self._client.scheduler.identity, callback_timeout=CONNECT_TIMEOUT_SECONDS)["workers"]

    async def _compare_versions(self) -> str:
        """Describe the first Python or Dask version mismatch with the cluster, or return "" if there is none.

        It uses no `Client`, which may be unable to start when the versions differ.
        """
        from distributed import Security, rpc
        from distributed.versions import get_versions

        async with rpc(
            self._address, timeout=CONNECT_TIMEOUT_SECONDS, connection_args=Security().get_connection_args("client")
        ) as it:
            mine, found = _versions(get_versions()), {"scheduler": await it.versions()}
            with suppress(TimeoutError):
                replies = await wait_for(it.broadcast(msg={"op": "versions"}, on_error="ignore"), VERSIONS_TIMEOUT)
                found |= {f"worker {address}": reply for address, reply in replies.items()}
        others = (f"{who} has {_versions(reply)}" for who, reply in found.items() if _versions(reply) != mine)
        return next((f"the Dask {other}, this worker has {mine}" for other in others), "")

    def _restrictions(self, key: str, needs: Amounts) -> dict[str, Any]:
        """Return the `resources` and `workers` arguments with which Dask meets a task's needs.

        Dask reserves only resources that workers declare. For other needs, the task is pinned to workers that are large
        enough.
        """
        able = {address: each["resources"] for address, each in self._workers.items() if fits(needs, _capacity(each))}
        declared = (
            {name: needs[canonical(name)] for name in each if canonical(name) in needs} for each in able.values()
        )
        reserved: Amounts = max(declared, key=len, default={})
        if len(reserved) < len(needs):
            self._pinned[key] = [address for address, each in able.items() if fits(reserved, each)]
        return {"resources": reserved or None, "workers": self._pinned.get(key)}

    def submit(self, key: str, task: str, on_over: OnOver, needs: Amounts) -> None:
        """Submit the task; Dask does not retry it, and treats no two tasks as equal."""
        restrictions = self._restrictions(key, needs) if needs else {}
        if restrictions.get("workers") == []:
            raise EngineAway("the workers that fit have just left")
        try:
            name = f"{key}-{next(self._submissions)}"
            future = self._client.submit(self._execute, task, key=name, pure=False, retries=0, **restrictions)
            self._futures[key] = future
            future.add_done_callback(partial(_report_task_end, key, on_over))
        except Exception as problem:  # noqa: BLE001 - of a client that has closed itself; its classes differ by version
            raise EngineAway(in_one_line(problem)) from None

    def abandon(self, key: str, begun: bool) -> None:
        """Cancel the task's future, which releases it at once."""
        future = self._futures.pop(key, None)
        self._pinned.pop(key, None)
        if future is not None and self._client.status == "running":
            future.cancel()

    def close(self) -> None:
        """Close the client."""
        client, self._client = self._client, None
        self._futures.clear()
        self._pinned, self._workers, self._mismatch = {}, {}, ""
        if client is not None:
            client.close(timeout=1)


def _capacity(worker: dict[str, Any]) -> Amounts:
    declared = {canonical(name): amount for name, amount in worker["resources"].items()}
    return {"cores": worker["nthreads"], "memory": worker["memory_limit"] or math.inf} | declared


def _versions(reply: dict[str, Any]) -> str:
    packages = reply["packages"]
    return f"Python {'.'.join(packages['python'].split('.')[:2])} and distributed {packages['distributed']}"


def _incompatible(probes: dict[str, Any], workers: dict[str, Any]) -> bool:
    """Return True if the test tasks (`probes`) suggest that the Dask workers cannot execute steps.

    That is the case if no probe has succeeded, and at least one has failed or is pending on an idle worker. A version
    mismatch alone proves nothing, since many differing versions work together.
    """
    return all(probe.status != "finished" for probe in probes.values()) and any(
        probe.done() or not workers[address]["metrics"].get("task_counts", {}).get("executing")
        for address, probe in probes.items()
    )


def _problem(worker: str, future: Any) -> str:
    """Return why a worker can't execute steps; empty if it can, or has died meanwhile."""
    if future.status == "finished":
        problem = future.result()
        return f"the Dask worker {worker} {problem}" if problem else ""
    missing = future.status == "error" and isinstance(future.exception(), ImportError)
    return f"the Dask worker {worker} lacks DIDA ({future.exception()}): install it there" if missing else ""


def _report_task_end(key: str, on_over: OnOver, future: Any) -> None:
    if future.status == "error":
        on_over(key, in_one_line(future.exception()))
    elif future.status != "finished":
        on_over(key, "")
