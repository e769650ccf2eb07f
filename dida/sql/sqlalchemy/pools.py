"""Keeps pooled connections in the process and on the event loop that opened them."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Callable
from threading import Lock, Thread
from typing import Any, TypeVar

from sqlalchemy import Engine, Pool, QueuePool
from sqlalchemy.util import greenlet_spawn

T = TypeVar("T")


class Pools:
    """Gives one process its own connection pools for the application's engines.

    `creator` is the pid of the process that declared the database. Any other process is a fork.
    """

    def __init__(self, creator: int) -> None:
        self._is_forked = os.getpid() != creator
        self._lock = Lock()
        self._inherited: dict[Engine, Pool] = {}
        """The pools inherited through a fork, by engine.

        They are kept alive, because some drivers end the parent's session when a connection is garbage collected.
        """
        self._copies: dict[tuple[asyncio.AbstractEventLoop, Engine], tuple[Engine, AsyncIterator[None]]] = {}
        self._background: _BackgroundLoop | None = None

    def leave_parent(self, engine: Engine) -> None:
        """In a forked process, replace the engine's `QueuePool` once. Other kinds of pool are left alone."""
        if self._is_forked and isinstance(engine.pool, QueuePool):
            with self._lock:
                if engine not in self._inherited:
                    self._inherited[engine] = engine.pool
                    engine.dispose(close=False)

    async def for_this_loop(self, engine: Engine) -> Engine:
        """Return a copy of an async engine, with a pool that belongs to the running loop and is closed with it."""
        if not isinstance(engine.pool, QueuePool):  # there is no pool, or the database is in memory
            return engine
        key = asyncio.get_running_loop(), engine
        if key not in self._copies:
            for other in list(self._copies):
                if other[0].is_closed():
                    self._copies.pop(other, None)
            copy = _with_new_pool(engine)
            disposal = self._dispose_at_shutdown(key, copy)
            self._copies[key] = copy, disposal
            await anext(disposal)
        return self._copies[key][0]

    async def _dispose_at_shutdown(
        self, key: tuple[asyncio.AbstractEventLoop, Engine], copy: Engine
    ) -> AsyncIterator[None]:
        """Dispose of `copy`, an event loop's own copy of an engine, when that loop shuts down.

        This is an async generator because asyncio has no shutdown hook. `asyncio.run` and the like close a loop's
        suspended generators at the end. A bare `loop.close()` does not, so the copy is then not disposed of.
        """
        try:
            yield
        finally:
            self._copies.pop(key, None)
            await greenlet_spawn(copy.dispose)

    def call_blocking(self, work: Callable[[], T]) -> T:
        """Run `work` on a background event loop, and block until it returns. `work` may use an async engine."""
        with self._lock:
            self._background = self._background or _BackgroundLoop()
            loop = self._background.loop
        return asyncio.run_coroutine_threadsafe(greenlet_spawn(work), loop).result()

    def close(self) -> None:
        """Stop the background loop, and close its connections."""
        with self._lock:
            background, self._background = self._background, None
        if background:
            background.stop()


def _with_new_pool(engine: Engine) -> Engine:
    copy: Any = Engine(
        engine.pool.recreate(),
        engine.dialect,
        engine.url,
        echo=engine.echo,
        execution_options=engine.get_execution_options(),
        hide_parameters=engine.hide_parameters,
    )
    # Share the application's event listeners, in the way that Engine.execution_options does.
    copy.dispatch = copy.dispatch._join(engine.dispatch)
    copy._has_events = True
    return copy  # type: ignore[no-any-return]


class _BackgroundLoop:
    STOP_TIMEOUT = 5.0

    def __init__(self) -> None:
        self._stopped = asyncio.Event()
        self.loop = asyncio.new_event_loop()
        self._thread = Thread(target=self._run, name="dida-sql", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self.loop) as runner:
            runner.run(self._stopped.wait())

    def stop(self) -> None:
        self.loop.call_soon_threadsafe(self._stopped.set)
        self._thread.join(self.STOP_TIMEOUT)
