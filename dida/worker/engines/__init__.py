"""Clients for the engines, Dask and Ray: external clusters that execute functions for a worker.

Each implements the five methods of `Engine`. They know nothing of steps: a worker gives them a function and its string
arguments. The Dask or Ray package is not imported until a client is used.

Read `engine` first.
"""

from importlib import import_module
from typing import Any


def __getattr__(name: str) -> Any:
    """Forward attribute lookups to `dida.worker.hosts.engine`, which had this module's name in earlier releases."""
    if name[0] == "_" or name in ("dask", "engine", "ray", "subtasks"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("dida.worker.hosts.engine"), name)
