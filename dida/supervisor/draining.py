"""Reads the status of a draining worker, for commands that wait for it to stop."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dida.protocols.wire.status import WorkerStatus, read_as


def awaited_steps(reply: Mapping[str, Any]) -> list[str]:
    """Return the steps for which a draining worker is still waiting, given its reply to `status` or `drain`."""
    status = read_as(WorkerStatus, reply)
    return status.unrepeatable + (status.durable_steps + status.plain_steps if status.drain_left else [])
