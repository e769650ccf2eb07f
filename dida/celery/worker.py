"""Stands for Celery's worker in a runner: it sends the worker's signals, and is their sender.

Celery forks its pool from a process that has received `worker_init`. A runner inherits nothing, so each one gets the
signals that set a process up. Those about the worker as a whole go only to the runner that is not part of the pool.
"""

from __future__ import annotations

import atexit
import logging
import os
import socket
import sys
from functools import cached_property
from threading import Event, Thread
from typing import Any

from celery import signals
from celery.app import trace
from celery.app.log import TaskFormatter
from kombu.serialization import prepare_accept_content

THREADED_POOLS = ("thread", "gevent", "eventlet")
HEARTBEAT_INTERVAL = 2.0
"""The seconds between two `heartbeat_sent` signals, as in Celery."""

_strategy_log = logging.getLogger("celery.worker.strategy")

workers: dict[Any, Worker] = {}
"""The worker of each application."""


def worker_of(app: Any) -> Worker:
    """Return an application's worker. In a test, nothing may have loaded the application before."""
    if app not in workers:
        workers[app] = Worker(app, "")
    return workers[app]


class Worker:
    """`id` is that of DIDA's worker."""

    def __init__(self, app: Any, id: str) -> None:
        self.app = app
        self.hostname = f"{id or 'w1'}@{socket.gethostname()}"
        self.tracers: dict[str, Any] = {}
        """Celery's tracer for each task that has run in this process."""
        self.has_started = False
        self.is_pooled = False
        """True in a process of a pool, whose tasks run in the main thread."""
        self._stopping = Event()
        self._heart = Thread(target=self._send_heartbeats, name="heartbeat_sent", daemon=True)

    @property
    def pool_cls(self) -> str:
        """The kind of pool, under the name by which Celery's fixup for Django asks for it."""
        return "threads" if any(each in str(self.app.conf.worker_pool) for each in THREADED_POOLS) else "prefork"

    @cached_property
    def accept(self) -> set[str] | None:
        """The content types that may be deserialized."""
        accept: set[str] | None = prepare_accept_content(self.app.conf.accept_content)
        return accept

    def start(self, is_pooled: bool) -> None:
        """Prepare this process for tasks."""
        app = self.app
        self.has_started = True
        self.is_pooled = is_pooled
        trace.setup_worker_optimizations(app, self.hostname)
        signals.celeryd_init.send(sender=self.hostname, instance=self, conf=app.conf, options={})
        signals.worker_init.send(sender=self)
        self._set_up_logging()
        signals.celeryd_after_setup.send(sender=self.hostname, instance=self, conf=app.conf)
        if is_pooled:
            app.loader.init_worker_process()
            signals.worker_process_init.send(sender=self.hostname)
            atexit.register(signals.worker_process_shutdown.send, sender=self.hostname, pid=os.getpid(), exitcode=0)
        else:
            # Its receivers often send tasks, which the system may accept only once this worker is ready.
            Thread(target=signals.worker_ready.send, args=(self,), name="worker_ready", daemon=True).start()
            if signals.heartbeat_sent.receivers:
                self._heart.start()
            atexit.register(self._shut_down)

    def log_received(self, request: Any) -> None:
        """Log the line with which Celery's worker takes a task from the broker."""
        if _strategy_log.isEnabledFor(logging.INFO):
            data = {
                "id": request.id,
                "name": request.name,
                "args": request.argsrepr,
                "kwargs": request.kwargsrepr,
                "eta": request.eta,
            }
            _strategy_log.info(trace.LOG_RECEIVED, data, extra={"data": data})

    def _send_heartbeats(self) -> None:
        while not self._stopping.is_set():
            signals.heartbeat_sent.send(sender=self)
            self._stopping.wait(HEARTBEAT_INTERVAL)

    def _shut_down(self) -> None:
        self._stopping.set()
        if self._heart.is_alive():  # a liveness file must not be touched after `worker_shutdown` has removed it
            self._heart.join(HEARTBEAT_INTERVAL)
        signals.worker_shutting_down.send(sender=self.hostname, sig="SIGTERM", how="Warm", exitcode=0)
        self.app.loader.shutdown_worker()
        signals.worker_shutdown.send(sender=self)

    def _set_up_logging(self) -> None:
        """Unlike Celery, this leaves the root logger and the standard streams as they are."""
        conf = self.app.conf
        type(self.app.log)._setup = True
        arguments = {"sender": None, "loglevel": logging.INFO, "logfile": None, "colorize": False}
        is_custom = signals.setup_logging.send(format=conf.worker_log_format, **arguments)
        logger = logging.getLogger("celery.task")
        if logger.level == logging.NOTSET:
            logger.setLevel(min(logging.INFO, logger.getEffectiveLevel()))
        if is_custom:
            return
        library = logging.getLogger("celery")
        fallback = logging.StreamHandler(sys.stderr)
        if not (_writes(library) or _writes(logging.root)):  # its NullHandler would hide the errors of signals
            library.addHandler(fallback)
        if not _writes(logger):
            handler = logging.StreamHandler(sys.stderr)
            is_default = conf.worker_task_log_format == conf.find_option("task_log_format", "worker").type.default
            handler.setFormatter(TaskFormatter("%(message)s" if is_default else conf.worker_task_log_format, False))
            logger.addHandler(handler)
            logger.propagate = False
        root_level = logging.root.level
        receivers = signals.after_setup_logger.send(logger=logging.root, format=conf.worker_log_format, **arguments)
        has_chosen_level = library.level != logging.NOTSET or logging.root.level is not root_level
        if receivers and not has_chosen_level and root_level > logging.INFO:
            library.setLevel(logging.INFO)  # the level that the receivers were told
            fallback.setLevel(root_level)
        signals.after_setup_task_logger.send(logger=logger, format=conf.worker_task_log_format, **arguments)


def _writes(logger: logging.Logger) -> bool:
    return any(not isinstance(each, logging.NullHandler) for each in logger.handlers)
