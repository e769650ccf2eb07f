"""The threads that an application's import has started. A forked process has none of them."""

from __future__ import annotations

from collections.abc import Iterable
from threading import Thread

from dida.protocols.wire.app import APP

RESTART_THEIR_THREADS = ("dida", "ddtrace", "elasticapm", "opentelemetry", "pymongo", "sentry_sdk")
"""The packages that notice a fork, and start their threads again."""
MAX_NAMED_THREADS = 5


def lost_in_forks(threads: Iterable[Thread]) -> list[str]:
    """Describe each running thread that a forked child would lack.

    Threads of libraries that restart them after a fork are left out.
    """
    lost = []
    for thread in threads:
        module = _module_of(thread)
        if thread.is_alive() and module.partition(".")[0] not in RESTART_THEIR_THREADS:
            lost.append(f"{thread.name} from {module}")
    return lost


def _module_of(thread: Thread) -> str:
    """Return the module whose code a thread runs."""
    work = getattr(thread, "_target", None)
    if work is None:
        work = getattr(thread, "function", thread)  # a Timer has that
    owner = getattr(work, "__self__", None)
    origin = type(owner) if owner is not None else getattr(work, "func", work)
    return str(getattr(origin, "__module__", None) or type(thread).__module__)


def fork_warning(lost: list[str]) -> str:
    """Return the warning for an application with `fork` whose import has started these threads."""
    named = ", ".join(lost[:MAX_NAMED_THREADS])
    if len(lost) > MAX_NAMED_THREADS:
        named += f", and {len(lost) - MAX_NAMED_THREADS} more"
    return (
        f"the import has started threads that forked processes lack, so whatever tasks hand to them is lost ({named}):"
        f" start them in each process, as with os.register_at_fork, or set fork = false in {APP}"
    )
