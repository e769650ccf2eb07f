"""Reads the queues, the rate limits and the pool's defaults from a Celery application's configuration."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from celery.app.defaults import _TO_OLD_KEY
from celery.app.routes import MapRoute, prepare
from celery.utils.time import rate
from kombu.common import Broadcast

from dida.errors import UserError
from dida.protocols.wire.deployments import PoolDefaults
from dida.protocols.wire.settings import MAX_RATE


def is_built_in(name: str) -> bool:
    """Return True for an operator that is part of Celery or of this adapter."""
    return name.startswith(("celery.", "dida.celery."))


def static_routes(app: Any) -> Iterator[Mapping[str, Any]]:
    """Yield the options of each route that is not computed by a function, and of each entry of `beat_schedule`."""
    for router in prepare(app.conf.task_routes):
        if type(router) is MapRoute:
            for route in (*router.map.values(), *router.patterns.values()):
                yield route if isinstance(route, Mapping) else {"queue": route}
    for entry in (app.conf.beat_schedule or {}).values():
        yield dict(entry).get("options") or {}


def queue_names(app: Any) -> list[str]:
    """Return the queues that the configuration and the tasks name, except for Broadcast queues."""
    declared = app.amqp.queues
    queues = [app.conf.task_default_queue, *declared.values()]
    queues += (route.get("queue") for route in static_routes(app))
    queues += (getattr(task, "queue", None) for task in app.tasks.values())
    resolved = (declared.aliases.get(each, each) for each in queues if each)
    return sorted(
        {each if isinstance(each, str) else each.name for each in resolved if not isinstance(each, Broadcast)}
    )


def rate_limit_of(task: Any) -> float:
    """Return a task's `rate_limit` in starts per second, or 0 for no limit. Raises UserError.

    Celery has already applied `task_default_rate_limit` and the annotations to every task. The result is 0 with
    `worker_disable_rate_limits`. It is also 0 for Celery's built-in tasks, because a cluster-wide limit on them would
    delay every chord.
    """
    if is_built_in(task.name) or task.app.conf.worker_disable_rate_limits:
        return 0.0
    with suppress(KeyError, TypeError, ValueError):
        if (per_second := float(rate(task.rate_limit))) >= 0:
            return min(per_second, MAX_RATE)
    raise UserError(f'invalid rate_limit {task.rate_limit!r} of {task.name}: write it as "5/s", "100/m" or "1000/h"')


def is_solo(app: Any) -> bool:
    """Return True if the application asks for the pool that runs one task at a time, without forking."""
    return "solo" in str(app.conf.worker_pool)


def is_spawning(app: Any) -> bool:
    """Return True if the application asks for a fresh interpreter in each process of its pool."""
    return bool(app.conf.get("worker_pool_start_method") == "spawn")


def has_automatic_concurrency(app: Any) -> bool:
    """Return True if the pool has one process for each core of the CPU quota, which is DIDA's own default."""
    return str(app.conf.worker_concurrency).strip().lower() == "auto"


def pool_defaults(app: Any) -> PoolDefaults:
    """Return the settings of the prefork pool. Raises UserError."""
    if is_solo(app):
        processes = 1
    elif has_automatic_concurrency(app):
        processes = 0
    else:
        processes = _count(app, "worker_concurrency")
    memory = 1024 * _count(app, "worker_max_memory_per_child")
    return PoolDefaults(processes, _count(app, "worker_max_tasks_per_child"), memory)


def _count(app: Any, setting: str) -> int:
    value = app.conf.get(setting) or 0
    if not str(value).replace(".", "", 1).isdecimal():
        raise UserError(f"invalid {setting} {value!r}: set a positive number, or None")
    return int(float(value))


def setting_name(conf: Any, name: str) -> str:
    """Return a setting's name in the application's own style, since Celery ignores or refuses a mix of styles."""
    if conf.prefix:
        return f"{conf.prefix}{name}".upper()
    own = (each for settings in conf.maps[:2] for each in settings)  # the later maps have Celery's defaults
    has_old_names = any(str(each).startswith(("BROKER_", "CELERY_", "CELERYD_", "CELERYBEAT_")) for each in own)
    return str(_TO_OLD_KEY[name]) if has_old_names else name
