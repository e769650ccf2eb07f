"""The users of the sweep, one for each promise about faults that the public API can check."""

from tools.sweeps.whole_system.users import (
    backups,
    batches,
    changes,
    gateway,
    health,
    records,
    runs,
    watchers,
    workflows,
)
from tools.sweeps.whole_system.users.registry import USERS, WITHOUT_USER

__all__ = [
    "USERS",
    "WITHOUT_USER",
    "backups",
    "batches",
    "changes",
    "gateway",
    "health",
    "records",
    "runs",
    "watchers",
    "workflows",
]
