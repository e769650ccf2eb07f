"""Finds the settings, task options and signal receivers of a Celery application that have no effect on DIDA."""

from __future__ import annotations

import inspect
import re
import weakref
from collections.abc import Iterator
from typing import Any

from celery import signals
from celery.app.defaults import DEFAULTS

from dida.celery.client import SCHEME
from dida.functions.definition import Options

SUPPORTED = (
    "broker_url",
    "broker_write_url",
    "broker_transport",
    "broker_transport_options",
    "broker_pool_limit",
    "broker_pool_acquire_timeout",
    "worker_pool",
    "worker_pool_start_method",
    "worker_concurrency",
    "worker_max_tasks_per_child",
    "worker_max_memory_per_child",
    "worker_task_log_format",
    "worker_disable_rate_limits",
    "worker_hijack_root_logger",
    "worker_redirect_stdouts",
    "worker_redirect_stdouts_level",
)
"""The `broker_*` and `worker_*` settings that DIDA supports.

Changing another setting with these prefixes normally causes a warning, even one that a future Celery release adds.
"""
_TRANSPORT_OPTIONS = ("timeout", "tls", "token", "outbox")
_KOMBU_OPTIONS = ("max_retries", "interval_start", "interval_step", "interval_max", "connect_retries_timeout")
"""The transport options that kombu itself applies when it connects."""
_NO_EVENTS = "no events are sent, so Flower sees nothing; use DIDA's dashboard"
_USE_TOKEN = "set token in broker_transport_options"  # noqa: S105 - advice, not a token
_ADVICE = {
    "broker_use_ssl": "to encrypt connections, set tls in broker_transport_options",
    "broker_user": _USE_TOKEN,
    "broker_password": _USE_TOKEN,
    "broker_login_method": _USE_TOKEN,
    "broker_connection_timeout": "set timeout in broker_transport_options",
    "task_send_sent_event": _NO_EVENTS,
    "worker_send_task_events": _NO_EVENTS,
    "worker_direct": 'start the worker with --label, and set on = "LABEL" for a queue',
    "worker_autoscaler": "the pool has up to worker_concurrency processes",
    "worker_consumer": "DIDA's workers have no consumer",
    "worker_soft_shutdown_timeout": "set drain under [worker] in dida.toml",
    "worker_proc_alive_timeout": "set import-timeout under [app] in dida.toml",
    "worker_state_db": "revocations are kept in DIDA's storage",
}
_NO_EVENTLET = "there is no eventlet pool"
_UNSENT_SIGNALS = {
    "task_unknown": "a task that no worker knows waits in its queue",
    "task_rejected": "a message that is not a task is refused when it is sent",
    "worker_before_create_process": "set fork = true under [app] in dida.toml, which needs Linux",
    "beat_embedded_init": "run celery beat, and use beat_init",
    "user_preload_options": "workers are not started by the celery command",
    "eventlet_pool_started": _NO_EVENTLET,
    "eventlet_pool_preshutdown": _NO_EVENTLET,
    "eventlet_pool_postshutdown": _NO_EVENTLET,
    "eventlet_pool_apply": _NO_EVENTLET,
}


def _changed_settings(conf: Any) -> Iterator[str]:
    """Yield the names of the broker, worker and event settings that were changed, but are not in `SUPPORTED`.

    A value of None does not count as a change. The values are left out, since they may be secret.
    """
    for name, default in sorted(DEFAULTS.items()):
        is_relevant = name.startswith(("broker_", "worker_")) or name in _ADVICE
        if is_relevant and name not in SUPPORTED and conf.get(name) not in (None, default):
            yield name


def unsupported_settings(conf: Any) -> Iterator[str]:
    """Yield a warning for each changed setting that DIDA ignores, although the application may depend on it."""
    for name in _changed_settings(conf):
        if name in _ADVICE:
            yield f"{name} is unsupported: {_ADVICE[name]}"


def harmless_settings(conf: Any) -> Iterator[str]:
    """Yield a warning for each changed setting or transport option that DIDA ignores, but that needs no action."""
    for name in _changed_settings(conf):
        if name not in _ADVICE and (name != "broker_read_url" or SCHEME not in str(conf.get(name))):
            yield f"{name} has no effect on DIDA's workers"
    for name in conf.broker_transport_options or ():
        if name not in (*_TRANSPORT_OPTIONS, *_KOMBU_OPTIONS):
            yield f"{name} in broker_transport_options has no effect: DIDA reads {', '.join(_TRANSPORT_OPTIONS)}"


def operator_options(tasks: list[Any]) -> dict[str, list[Any]]:
    """Find the options of `dida.operator` that are set on Celery tasks, where they have no effect.

    The result maps each option's name to the tasks that set it.
    """
    found: dict[str, list[Any]] = {}
    for option in sorted(Options.__annotations__.keys() - {"name", "queue", "priority"}):  # Celery has these too
        for task in tasks:
            value = inspect.getattr_static(task, option, None)
            if option == "rate" and not isinstance(value, str):  # such as a task's own rate of interest
                continue
            # An object, such as a database engine, is there for the task's own use.
            if type(value) in (str, bool, int, float, tuple, list, dict, type) and value:
                found.setdefault(option, []).append(task)
    return found


def uncalled_receivers(is_forking: bool) -> Iterator[str]:
    """Yield a warning for each receiver that Celery's worker would call, but DIDA's does not."""
    for signal, advice in _UNSENT_SIGNALS.items():
        if is_forking and signal == "worker_before_create_process":
            continue
        for receiver, _ in _receivers(signal):
            yield f"the receiver {receiver} of {signal} will not be called: {advice}"
    for signal in ("celeryd_init", "celeryd_after_setup", "worker_shutting_down"):
        for receiver, sender in _receivers(signal):
            if isinstance(sender, str) and not re.match(r"w\d+@", sender):
                yield (
                    f"the receiver {receiver} of {signal} will not be called unless a worker is named {sender}:"
                    " DIDA's have names like w1@HOST, so remove the sender"
                )


def _receivers(signal: str) -> Iterator[tuple[str, object]]:
    """Yield the name and the sender's key of each receiver, except for Celery's own."""
    for (_, sender), reference in getattr(signals, signal).receivers:
        receiver = reference() if isinstance(reference, weakref.ReferenceType) else reference
        if receiver is None:
            continue
        named = receiver if hasattr(receiver, "__qualname__") else type(receiver)
        name = f"{named.__module__}.{named.__qualname__}"
        if not name.startswith("celery.fixups."):
            yield name, sender
