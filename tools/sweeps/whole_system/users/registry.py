"""The list of users, and the verbs that change something although no user sends them."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from tools.sweeps.whole_system.trial import Use


class User(NamedTuple):
    """A program that knows only what its client has told it. Its docstring is the promise that it checks."""

    use: Use
    verbs: tuple[str, ...]
    """The verbs that change something, and whose effect it judges."""


USERS: dict[str, User] = {}

WITHOUT_USER = {
    "cancel-runs": "only the blocking client sends it; tests/scheduler/core/test_repetitions.py repeats it",
    "revoke": "only Celery sends it; tests/scheduler/core/test_repetitions.py repeats it",
    "put-result": "only Celery sends it, and the simulator's --tasks checks its results",
    "run-past-times": "tests/scheduler/ledger/test_past_times.py repeats it",
    **dict.fromkeys(("runner-schedule", "run-runner-schedule"), "it is handled like its verb for admins"),
    "broadcast": "only Celery's remote control sends it, which promises no delivery",
    "replies": "it only collects the replies to a broadcast",
    "relay": "an outbox needs a database; tools.sweeps.relay has faults for it",
    "outbox": "an outbox needs a database, and each action is idempotent",
    **dict.fromkeys(("upload", "deploy", "upgrade"), "deployed code needs processes and a disk"),
    "backup-blobs": "blobs need a disk; tests/system/test_backup_sweep.py has faults for it",
    **dict.fromkeys(("worker", "storage"), "it only tells a scheduler a node's address"),
    **dict.fromkeys(("crash", "crash-at", "cut", "slow", "debug", "monitor"), "it injects or observes faults"),
    "forget": "it ends a session whose client retries nothing more",
}
"""The reason for each verb that needs a runner's or an admin's role, and that has no user."""


def user(*verbs: str) -> Callable[[Use], Use]:
    """Register a user under the name of its function."""

    def register(use: Use) -> Use:
        USERS[use.__name__] = User(use, verbs)
        return use

    return register
