"""Ray as an engine: `ray=ray://HOST:10001`, the address of its client server.

A process has one connection to Ray. It is encrypted if Ray's own `RAY_USE_TLS` is set.
"""

from __future__ import annotations

import os
import re
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

from dida.functions.needs import Amounts, canonical
from dida.process.clock import monotonic
from dida.worker.engines.engine import (
    CONNECT_TIMEOUT_SECONDS,
    EngineAway,
    EngineRefused,
    Execute,
    Look,
    OnOver,
    Survey,
    in_one_line,
)

_OPTIONS = {"cores": "num_cpus", "gpus": "num_gpus", "memory": "memory"}
GRACE = 1.0
"""Seconds for a task to return by itself once its step has ended."""


class Ray:
    """A client of one Ray cluster."""

    def __init__(self, address: str, execute: Execute, look: Look) -> None:
        self._address = address
        self._execute = execute
        self._look = look
        self._remote: Any = None
        self._results: dict[str, tuple[Any, Future[Any]]] = {}
        self._abandoned: list[tuple[float, Any, Future[Any]]] = []
        """Tasks that may still be running after their steps, each with the time at which it is killed."""

    def connect(self, look: str) -> None:
        """Connect to the cluster, and probe whether one of its processes can execute steps."""
        os.environ["RAY_ENABLE_AUTO_CONNECT"] = "0"  # else a lost connection is followed by one to any cluster here
        import ray
        from ray.exceptions import GetTimeoutError, RayTaskError

        try:
            if not self._is_connected():  # closing a connection kills its tasks
                self.close()
                ray.init(self._address, log_to_driver=False, ignore_reinit_error=True)
                self._remote = ray.remote(max_retries=0, num_cpus=1)(self._execute)
            problem = ray.get(
                ray.remote(max_retries=0, num_cpus=0)(self._look).remote(look), timeout=2 * CONNECT_TIMEOUT_SECONDS
            )
        except GetTimeoutError:
            return  # all processes are busy: each step looks for itself
        except RayTaskError as found:
            raise EngineRefused(f"the processes of Ray lack DIDA ({_last_line(found)}): install it there") from None
        except (ConnectionError, RuntimeError, TimeoutError, OSError) as found:
            if "version mismatch" in str(found).lower():  # of Ray or of Python; it has no class of its own
                raise EngineRefused(f"{in_one_line(found)}: install the same") from None
            raise EngineAway(in_one_line(found)) from None
        if problem:
            raise EngineRefused(f"a process of Ray {problem}")

    def _is_connected(self) -> bool:
        if self._remote is not None:
            with suppress(EngineAway):
                self.survey()
                return True
        return False

    def survey(self) -> Survey:
        """Return the resources of the living nodes, and kill the tasks that have outlived their steps."""
        import ray

        try:
            nodes = [node["Resources"] for node in ray.nodes() if node["Alive"]]
        except Exception as problem:  # noqa: BLE001 - as in `submit`
            raise EngineAway(f"no reply from {self._address} ({type(problem).__name__})") from None
        self._kill_abandoned()
        return Survey([{canonical(name): amount for name, amount in node.items()} for node in nodes])

    def submit(self, key: str, task: str, on_over: OnOver, needs: Amounts) -> None:
        """Submit the task; Ray does not retry it."""
        if key in self._results and not self._results[key][1].done():
            return  # it is still waiting there
        options: dict[str, Any] = {_OPTIONS[name]: amount for name, amount in needs.items() if name in _OPTIONS}
        if version := re.search("@([0-9a-f]{16})$", key):  # a process has one runtime environment for life
            options["runtime_env"] = {"env_vars": {"_DIDA_VERSION": version[1]}}
        named = {name: amount for name, amount in needs.items() if name not in _OPTIONS}
        try:
            remote = self._remote.options(name=key, resources=named, **options)
        except ValueError as problem:
            on_over(key, in_one_line(problem))
            return
        try:
            result = remote.remote(task)
            self._results[key] = result, (future := result.future())
            future.add_done_callback(partial(_report_task_end, key, on_over))
        except Exception as problem:  # noqa: BLE001 - of a client that has lost its cluster; its classes are many
            raise EngineAway(in_one_line(problem)) from None

    def abandon(self, key: str, begun: bool) -> None:
        """Cancel a task whose step has ended.

        A task that has started is left running, and a later `survey` kills it if it has not returned. Most such tasks
        are about to return, and a cancellation at that moment can crash the client's driver on the head node.
        """
        if key not in self._results:
            return
        result, future = self._results.pop(key)
        if not begun:
            _cancel(result, force=False)
        elif not future.done():
            self._abandoned.append((monotonic() + GRACE, result, future))

    def _kill_abandoned(self) -> None:
        running, self._abandoned = [each for each in self._abandoned if not each[2].done()], []
        for due, result, future in running:
            if monotonic() < due:
                self._abandoned.append((due, result, future))
            else:
                _cancel(result, force=True)

    def close(self) -> None:
        """Close the connection."""
        import ray

        self._remote, self._results, self._abandoned = None, {}, []
        with suppress(Exception):  # it is lost already
            ray.shutdown()


def _cancel(result: Any, force: bool) -> None:
    import ray

    with suppress(Exception):  # the connection on which it was submitted is lost
        ray.cancel(result, force=force)


def _report_task_end(key: str, on_over: OnOver, future: Future[Any]) -> None:
    problem = future.exception()
    if problem is None:
        return
    lost = type(problem).__name__ in ("WorkerCrashedError", "NodeDiedError", "ConnectionError", "TaskCancelledError")
    on_over(key, "" if lost else _last_line(problem))


def _last_line(problem: BaseException) -> str:
    """Return the last line of a Ray error. Its message is a traceback, so that line usually names the exception."""
    return in_one_line(str(problem).strip().rpartition("\n")[2])
