"""Deliberate bugs that say "nothing was changed" when something may have been. The simulator must find each."""

from __future__ import annotations

from typing import Any

from dida import errors
from dida.protocols.wire.messages import Error
from dida.scheduler.core.election import Election
from dida.storage.replication.records import operations
from tools.bugs.deliberate import QUIET, Bug, around
from tools.bugs.ledger import TASKS

FORWARDS = QUIET | {"clients": "6", "disks": "yes", "sync": "0.3", "power": "100", "faults": "8"}
"""The disks are so slow that an update takes effect after its deadline."""
LOST_REPLIES = TASKS | {"stray": "0.3", "faults": "8", "tasks": "0", "durable": "15"}
"""Some commits take so long that the leader is no longer certain that it leads."""


def _unavailable() -> Any:
    return Error(errors.UNAVAILABLE)


def _only_if_leading(hold: Any, election: Election, *arguments: Any) -> Any:
    reply = yield from hold(election, *arguments)
    election.ledger()
    return reply


REFUSAL_BUGS = tuple(
    Bug(f"refusals: {name}", patches, plan)
    for name, patches, plan in (
        ("an update that was passed on is unavailable", ((operations, "unknown_outcome", _unavailable),), FORWARDS),
        ("a leader refuses what it has committed", around(Election, "hold", _only_if_leading), LOST_REPLIES),
    )
)
