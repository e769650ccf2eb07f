"""The private and undocumented names of Celery, kombu and billiard that this adapter uses."""

from __future__ import annotations

from dida.base.private_names import PrivateName

_BACKENDS = "celery.backends.base"
_VIRTUAL = "kombu.transport.virtual.base"
_SENT_ONCE = "sending the rest of a canvas only once after a crash"
_WAITS = "noticing that a task waits for another"

NAMES = (
    PrivateName("celery._state", "get_current_task", "recognizing what a task sends"),
    PrivateName("celery._state", "get_current_app", "running tasks in tests"),
    PrivateName("celery._state", "_get_active_apps", "routing tasks to their queues"),
    PrivateName("celery.local", "Proxy._get_current_object", "remote control"),
    PrivateName("celery.app.base", "uuid", _SENT_ONCE),
    PrivateName("celery.canvas", "uuid", _SENT_ONCE),
    PrivateName("celery.backends.redis", "uuid4", "completing a chord after a crash", is_assigned=True, since=(5, 7)),
    PrivateName("celery.app.trace", "build_tracer", "running tasks"),
    PrivateName("celery.app.trace", "setup_worker_optimizations", "running tasks"),
    PrivateName("celery.app.trace", "task_has_custom", "running tasks"),
    PrivateName("celery.app.trace", "warn", "hiding a sensitive task's error in a warning"),
    PrivateName("celery.app.defaults", "_TO_OLD_KEY", "naming settings in the application's style"),
    PrivateName("celery.app.trace", "LOG_RECEIVED", "logging that a task was received"),
    PrivateName("celery.app.log", "Logging._setup", "keeping Celery from setting up logging again"),
    PrivateName(
        "celery.app.autoretry", "Task._orig_run", "the parameters of a task with autoretry_for", is_assigned=True
    ),
    PrivateName("celery.app.task", "Task._dump_pydantic_arguments", "passing Pydantic models", since=(5, 7)),
    PrivateName("celery.worker.request", "Request._announce_revoked", "reporting revoked tasks"),
    PrivateName("celery.worker.request", "Request._context", "ending the canvas of a lost or revoked task"),
    PrivateName("celery.utils.dispatch.signal", "Signal._live_receivers", "calling task_success after a crash"),
    PrivateName("celery.beat", "Service.start", "recognizing celery beat", is_assigned=True),
    PrivateName(_BACKENDS, "KeyValueStoreBackend._store_result", "storing results"),
    PrivateName(_BACKENDS, "KeyValueStoreBackend._get_result_meta", "storing results"),
    PrivateName(_BACKENDS, "KeyValueStoreBackend._ensure_not_eager", "waiting for results"),
    PrivateName(_BACKENDS, "KeyValueStoreBackend._get_task_meta_for", "reading results under dida debug"),
    PrivateName(_BACKENDS, "KeyValueStoreBackend._call_task_errbacks", "holding back errbacks under dida debug"),
    PrivateName(_BACKENDS, "SyncBackendMixin.wait_for_pending", _WAITS),
    PrivateName(_BACKENDS, "SyncBackendMixin.iter_native", _WAITS),
    PrivateName("celery.backends.asynchronous", "AsyncBackendMixin.wait_for_pending", _WAITS),
    PrivateName("celery.backends.asynchronous", "AsyncBackendMixin.iter_native", _WAITS),
    PrivateName("celery.result", "AsyncResult._maybe_set_cache", "waiting for results"),
    PrivateName("celery.result", "AsyncResult._get_task_meta", _WAITS),
    PrivateName("celery.result", "AsyncResult._cache", "waiting for groups", is_assigned=True),
    PrivateName(_VIRTUAL, "Channel._lookup", "routing tasks to their queues"),
    PrivateName(_VIRTUAL, "Channel._get", "refusing consumers"),
    PrivateName(_VIRTUAL, "Channel._purge", "purging queues"),
    PrivateName(_VIRTUAL, "Transport._deliver", "the replies to remote commands"),
    PrivateName("billiard.process", "_children", "starting processes from a forked task"),
)
