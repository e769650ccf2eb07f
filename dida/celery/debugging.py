"""Keeps a task under `dida debug` from storing real results or sending real tasks. The patches are never undone."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import cache
from typing import Any

from celery import Celery, signals, states
from celery.backends.base import DisabledBackend
from kombu.messaging import Producer

from dida.celery.backend import Backend


class _MemoryBackend(Backend):
    """A result backend that writes to the in-memory system, and reads other tasks' results from the real backend."""

    real: Any

    def _get_task_meta_for(self, task_id: str) -> Any:
        meta = super()._get_task_meta_for(task_id)
        return self.real.get_task_meta(task_id) if meta["status"] == states.PENDING else meta

    def on_chord_part_return(self, *args: Any, **kwargs: Any) -> None:
        """Do nothing, since the chord's other tasks do not run in this process."""


def isolate(app: Any, hostname: str, say: Callable[[str], None]) -> None:
    """Stub out Celery's result backends, and initialize this process like a pool process.

    A task that is sent to another broker than DIDA is printed instead. Other messages still reach that broker.
    """
    real_backend = Celery.backend.fget

    def print_errbacks(request: Any, *details: Any) -> None:
        """Print the errbacks' names instead of calling them, which Celery would mostly do in this process."""
        for errback in request.errbacks:
            say(f"not sent: the errback {errback['task']}")

    def substitute(owner: Any, real: Any) -> Any:
        backend = DisabledBackend(owner) if isinstance(real, DisabledBackend) else _MemoryBackend(app=owner)
        backend.real = real
        backend._call_task_errbacks = print_errbacks
        return backend

    Celery.backend = property(cache(lambda owner: substitute(owner, real_backend(owner))))
    for task in app.tasks.values():
        if task.backend is not app.backend:
            task.backend = substitute(app, task.backend)
    _print_tasks_of_other_brokers(say)
    logging.getLogger("celery.app.trace").disabled = True  # the command prints the traceback
    task_logger = logging.getLogger("celery.task")
    task_logger.setLevel(task_logger.level or logging.INFO)
    app.loader.init_worker_process()
    signals.worker_process_init.send(sender=hostname)


def _print_tasks_of_other_brokers(say: Callable[[str], None]) -> None:
    original = Producer.publish

    def publish(producer: Any, *args: Any, **options: Any) -> Any:
        headers = options.get("headers") or {}
        if "task" not in headers or producer.connection.transport.driver_type == "dida":
            return original(producer, *args, **options)
        say(f"not sent: {headers['task']} {headers.get('argsrepr')} {headers.get('kwargsrepr')}")
        return None

    Producer.publish = publish  # type: ignore[method-assign,assignment]
