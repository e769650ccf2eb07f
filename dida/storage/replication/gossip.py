"""Gossip."""

from __future__ import annotations

from importlib import import_module
from typing import Any


def __getattr__(name: str) -> Any:
    """Serve the names that this module had up to release 0.9, such as `ReplicaState`."""
    for module in () if name.startswith("_") else ("state.replica_state",):
        if hasattr(found := import_module(f"dida.storage.replication.{module}"), name):
            return getattr(found, name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
