"""The interface that the Dask and Ray engines implement."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

from dida.functions.needs import Amounts

CONNECT_TIMEOUT_SECONDS = 5.0
"""Time-out for a connection to an engine, in seconds."""

Execute = Callable[[str], None]
"""The type of the function that executes a serialized task on the cluster, where it is imported by name."""
Look = Callable[[str], str]
"""The probe function that runs in an engine's process. It returns why that process cannot execute tasks, or ""."""
MAX_PROBED_PROCESSES = 100
"""The maximum number of an engine's processes that are probed on connecting."""
OnOver = Callable[[str, str], None]
"""A callback, from any thread, for a task that the engine has failed or lost. It gets the task's key and the error.

An empty error means that the task was lost, and may be submitted again.
"""


class EngineAway(Exception):
    """The engine can't be reached; it may come back."""


class EngineRefused(Exception):
    """The engine's processes can't execute the tasks."""


class Survey(NamedTuple):
    """The result of polling a cluster: each worker's capacity, and a description of any version mismatch."""

    capacities: Sequence[Amounts] = ()
    mismatch: str = ""


class Engine(Protocol):
    """A client of a Dask or Ray cluster. Its methods may block.

    They are normally called one at a time, but `close` may come from another thread during a call.
    """

    def connect(self, look: str) -> None:
        """Connect to the cluster, and run a probe to test whether its processes can execute tasks.

        `look` is the probe's argument. An old connection may be replaced. If it is healthy, the tasks that have started
        keep running, but waiting tasks may be dropped.

        Raises EngineAway. Raises EngineRefused if the versions are incompatible, or if every process that replies fails
        the probe.
        """

    def survey(self) -> Survey:
        """Ask the cluster for its workers. Raises EngineAway."""

    def submit(self, key: str, task: str, on_over: OnOver, needs: Amounts) -> None:
        """Submit a task, to be executed once by one process of the cluster. Raises EngineAway.

        `key` may end in `@VERSION`. The engine then uses separate processes for each code version, if it can.
        """

    def abandon(self, key: str, begun: bool) -> None:
        """Forget a task, and cancel it as far as the engine can. A key that is not known is ignored."""

    def close(self) -> None:
        """Close the connection."""


def in_one_line(problem: object) -> str:
    """Return an exception's message as one line of at most 300 characters."""
    return " ".join(str(problem).split())[:300] or type(problem).__name__
