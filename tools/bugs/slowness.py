"""Deliberate bugs that take a slow node for a dead one, each of which the simulator must find."""

from __future__ import annotations

from typing import Any

from dida.scheduler.core import dispatch
from dida.scheduler.core.patience import Patience
from dida.scheduler.executions.roll_call import RollCall
from dida.worker.core import outages
from tools.bugs.deliberate import QUIET, Bug, around

STARVED = QUIET | {"replicas": "1", "durable": "30", "faults": "12", "starved": "yes"}
"""Leaders die and pause, and everything else is only slow."""


def _impatient(awaited: Any, roll_call: RollCall, alive: Any, now: float) -> Any:
    late = awaited(roll_call, alive, now, 0.5)
    return [worker for worker in awaited(roll_call, alive, now) if worker not in late]


def _nothing(*arguments: Any) -> None:
    pass


AWAY = ((Patience, "on_stall", _nothing), (Patience, "hold_deadlines", _nothing))
SLOWNESS_BUGS = tuple(
    Bug(f"slowness: {name}", patches, plan)
    for name, patches, plan in (
        ("a worker that reports late has nothing", around(RollCall, "awaited", _impatient), STARVED),
        ("a worker that accepts late is replaced", ((dispatch, "MAX_ASKS", 0),), STARVED),
        ("deadlines pass while the scheduler is away", AWAY, STARVED),
        ("a step gives up on an absent storage", ((outages, "OUTAGE_ERRORS", ()),), STARVED | {"replicas": "3"}),
    )
)
