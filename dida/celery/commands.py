"""Decides how each of Celery's remote-control commands is answered, and runs custom ones on a worker."""

from __future__ import annotations

import logging
import sys
from contextlib import suppress
from typing import Any

from celery.utils.collections import AttributeDict
from kombu.utils import json

ANSWERED_COMMANDS = (
    *("revoke", "terminate", "revoked", "ping", "registered", "stats", "active_queues"),
    *("active", "reserved", "scheduled", "query_task"),
)
"""The built-in commands that DIDA answers from what its scheduler knows."""
COUNTERPARTS = {
    "add_consumer": "dida queue resume, or dida worker --queues",
    "cancel_consumer": "dida queue pause",
    "clock": "the uptime in stats, since DIDA's workers have no logical clock",
    "conf": "celery report, or an inspect command of your own that returns only the settings you need",
    "election": "dida.task_options(unique=...), which lets one worker do the job",
    "hello": "revoked, since all workers share the revocations",
    "objgraph": "an inspect command of your own",
    "pool_restart": "dida restart workers",
    "rate_limit": "the task's rate_limit, or dida queue set QUEUE --rate",
    "report": "celery report",
    "revoke_by_stamped_headers": "revoke with the tasks' ids",
    "shutdown": "dida drain or dida down",
    "time_limit": "the task's time_limit and dida deploy",
    **dict.fromkeys(("memdump", "memsample"), "dida workers, which shows each worker's memory"),
    **dict.fromkeys(("autoscale", "pool_grow", "pool_shrink"), "worker_concurrency and dida restart workers"),
    **dict.fromkeys(("enable_events", "disable_events", "heartbeat"), "dida top or the dashboard"),
}
"""The alternative to suggest for each built-in command that DIDA refuses."""

_log = logging.getLogger("kombu.pidbox")


def _registry() -> dict[str, Any]:
    from celery.worker.control import Panel  # a process that only sends tasks does not need it

    commands: dict[str, Any] = Panel.data
    return commands


def _is_built_in(function: Any) -> bool:
    return getattr(function, "__module__", "") == "celery.worker.control"


def runs_on_workers(name: str) -> bool:
    """Return True if a remote-control command is a custom one, which must be sent to the workers.

    A name that this process has not registered also counts as custom.

    An application may override `ping`, but no other command in `ANSWERED_COMMANDS`. Such an override would look for
    tasks in the memory of Celery's worker, so that `revoke`, for example, would do nothing.
    """
    if name in ANSWERED_COMMANDS and name != "ping":
        return False
    return not _is_built_in(_registry().get(name))


def replaced_in_vain() -> list[str]:
    """Return the application's custom commands that are never called, because DIDA answers those names itself."""
    own = [name for name, function in _registry().items() if not _is_built_in(function)]
    return [name for name in own if not runs_on_workers(name)]


def refusal(name: str) -> str:
    """Return why a command is refused, or an empty string if it is not."""
    if name in ANSWERED_COMMANDS or runs_on_workers(name):
        return ""
    real_name = _registry()[name].__name__
    counterpart = real_name if real_name in ANSWERED_COMMANDS else COUNTERPARTS.get(real_name, "a command of your own")
    return f"DIDA does not support Celery's command {name}: use {counterpart}"


def run_command(worker: Any, name: str, arguments: str) -> str:
    """Run a custom command, and return its reply as JSON. As in Celery, an exception becomes an error reply."""
    if not runs_on_workers(name):
        return str(json.dumps({"error": refusal(name) or f"this worker's application has no {name} of its own"}))
    state = AttributeDict(app=worker.app, hostname=worker.hostname, consumer=worker, tset=set)
    try:
        return str(json.dumps(_registry()[name](state, **json.loads(arguments))))
    except Exception as problem:  # noqa: BLE001 - it is the application's code
        _log.exception("pidbox command error: %r", problem)
        return str(json.dumps({"error": repr(problem)}))
    finally:
        if worker.has_started:
            _close_connections()


def _close_connections() -> None:
    """Close this thread's connections to Django's databases. A forked process must not inherit them."""
    if (db := sys.modules.get("django.db")) is not None:
        with suppress(Exception):  # Django may not be configured, or the connection may be broken
            db.connections.close_all()
