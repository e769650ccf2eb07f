"""Reads the status of a draining worker, for commands that wait for it to stop."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dida.machine.pcs.draining import DEADLOCKED, REPORT_TIME, DrainWatch
from dida.protocols.wire.stops import Awaited

__all__ = ["DEADLOCKED", "REPORT_TIME", "Awaited", "DrainWatch", "awaited_steps"]


def awaited_steps(status: Mapping[str, Any]) -> list[str]:
    """Return the steps for which a draining worker is still waiting."""
    repeatable = [*status.get("durable_steps", ()), *status.get("plain_steps", ())]
    return [*status.get("unrepeatable", ()), *(repeatable if status.get("drain_left") else ())]
