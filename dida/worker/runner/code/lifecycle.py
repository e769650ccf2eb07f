"""The events in the life of a worker's processes that an application's task framework may act on."""

from __future__ import annotations

import sys

from dida.protocols.wire.app import App


def is_forking(app: App | None) -> bool:
    """Return True if the application's runners are forked from one parent. Only Linux does that safely."""
    return app is not None and app.fork and sys.platform == "linux"


class Lifecycle:
    """Hooks for the events of a worker's processes, such as start, fork and shutdown. By default they do nothing.

    An adapter's subclass turns them into its framework's signals.
    """

    @property
    def heartbeat_interval(self) -> float | None:
        """The seconds between two calls of `on_heartbeat`, or None if nothing listens."""
        return None

    @property
    def survives_fork(self) -> bool:
        """True if a forked child can keep the parent's imports, False if it must start a fresh interpreter."""
        return True

    def on_start(self) -> None:
        """Prepare a process that has imported the application."""

    def on_pool_process(self, index: int) -> None:
        """Prepare a process of the pool. They are numbered from 0."""

    def run_without_parent(self, is_spare: bool = False) -> None:
        """Fire the worker's events, from `on_ready` to `on_stopped`, in the background of this runner.

        A parent process that forks the runners normally fires them, so this is for runners without such a parent.
        `is_spare` is True for an extra runner, which may start and exit while the worker runs. An adapter may skip the
        events there.
        """

    def preload(self) -> None:
        """Import in the parent process the modules that each child would otherwise import for its first task."""

    def before_pool_fork(self) -> None:
        """Prepare the parent for forking a process of the pool."""

    def after_fork(self) -> None:
        """Discard the parent's state in a newly forked child."""

    def on_ready(self) -> None:
        """Announce that the worker takes tasks."""

    def on_heartbeat(self) -> None:
        """Announce that the worker is alive."""

    def on_command(self, name: str, arguments: str) -> str | None:
        """Run a remote command, and return its reply, or None if the framework has no commands.

        `arguments` and the reply are JSON.
        """
        return None

    def on_stopping(self) -> None:
        """Announce that the worker has begun to shut down.

        Tasks may still be running. Only the first call has an effect.
        """

    def on_stopping_in_child(self) -> None:
        """Handle the start of the worker's shutdown in a secondary process, such as a pool process.

        The application's main process gets `on_stopping` instead.
        """

    def on_stopped(self) -> None:
        """Announce that the pool has ended."""
