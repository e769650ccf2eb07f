"""A kombu transport that only publishes: each message becomes a durable run."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from importlib import import_module
from typing import Any

from celery import _state
from celery.exceptions import ImproperlyConfigured
from kombu.common import Broadcast
from kombu.exceptions import OperationalError
from kombu.transport import virtual
from msgspec.structs import replace

from dida import __version__
from dida.blobs.references import MAX_ON_LINE, size_on_line
from dida.celery.client import SCHEME, connected, destination_of
from dida.celery.message import EPILOGUE, TaskMessage
from dida.client.shared import Destination, create_queue, submit, test_client
from dida.errors import UserError
from dida.functions.definition import on_direct_call
from dida.wire.runs import TASK_ID, CallInfo

MAX_TAG = 200

holds_back: ContextVar[Callable[[TaskMessage, str], bool] | None] = ContextVar("holds_back", default=None)
"""Set while a task runs. It gets each message with its queue, and returns True for the task's own retry."""


class Channel(virtual.Channel):
    """Routes a message to its queues in this process, since the system knows no exchanges."""

    _has_bindings = False

    @property
    def destination(self) -> Destination:
        """The system that the connection's URL names."""
        destination: Destination = self.connection.destination
        return destination

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **options: Any) -> None:
        """Return once the task's run is stored."""
        headers, properties = message["headers"], message["properties"]
        if "task" not in headers or "id" not in headers:
            self._publish_other(message, exchange)
            return
        if on_direct_call.get() is not None:
            name = headers["task"]
            raise UserError(f"a flow would send {name} again at every replay: write await flow.call(task, ...)")
        properties["delivery_info"] = {"exchange": exchange, "routing_key": routing_key}
        task = TaskMessage(headers, properties, message["body"], message["content-type"], message["content-encoding"])
        is_held = holds_back.get()
        for queue in self._queues(exchange, routing_key):
            if is_held is not None and is_held(task, queue):
                self._ensure_queue(queue)
            else:
                self._submit(task, queue)

    def _publish_other(self, message: dict[str, Any], exchange: str) -> None:
        if any(exchange == app.conf.event_exchange for app in _applications()):
            return  # a broker also drops the events that nobody listens to
        raise ImproperlyConfigured("DIDA carries only Celery's tasks, in its protocol 2: remove task_protocol = 1")

    def _queues(self, exchange: str, routing_key: str) -> list[str]:
        if exchange and not self._has_bindings:
            for app in _applications():
                for queue in list(app.amqp.queues.values()):
                    if not isinstance(queue, Broadcast):
                        queue(self).declare()
            self._has_bindings = True
        queues = sorted(filter(None, self._lookup(exchange, routing_key)))
        if not queues:
            raise OperationalError(
                f"the exchange {exchange!r} leads to no queue for the routing key {routing_key!r}:"
                " bind one in task_queues (DIDA has no Broadcast queues)"
            )
        return queues

    def _ensure_queue(self, queue: str) -> None:
        if queue not in self.connection.known_queues:
            with connected(self.destination, f"create the queue {queue}") as client:
                if all(each["name"] != queue for each in client.queues()):
                    create_queue(client, queue)
            self.connection.known_queues.add(queue)

    def _submit(self, task: TaskMessage, queue: str) -> None:
        input = task.encode()
        with connected(self.destination, f"send {task.name}") as client:
            if client is test_client():
                import_module("dida.celery.definition").offer_to_test(client, _applications(), task.name)
            if size_on_line(input) > MAX_ON_LINE:
                input = client._drive(client._talk.stored(input))
            request = replace(
                client._talk.request(input, [task.name], None, ""),
                durable=True,
                queue=queue,
                priority=task.priority,
                delay=task.delay(),
                tags={TASK_ID: task.id[:MAX_TAG]},
                call=CallInfo(summary=task.summary, awaits_operator=True, epilogue=EPILOGUE),
            )
            submit(client, request)


class Transport(virtual.Transport):
    """Use it with `broker_transport = "dida.celery:Transport"` and `broker_url = "dida://"`."""

    Channel = Channel
    can_parse_url = True
    driver_type = driver_name = "dida"
    implements = virtual.Transport.implements.extend(exchange_type=frozenset(["direct", "topic", "fanout"]))

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        found = [destination_of(url, client.transport_options, "broker_url") for url in client.alt or [client.hostname]]
        self.destination = replace(found[0], url=tuple(url for each in found for url in each.url))
        self.known_queues: set[str] = set()

    def driver_version(self) -> str:
        """Return DIDA's version."""
        return __version__

    @staticmethod
    def as_uri(uri: str, include_password: bool = False, mask: str = "**") -> str:
        """Return the URL as it is, since it has no password."""
        return uri


def _applications() -> list[Any]:
    """Return this process's applications that send to DIDA. kombu does not tell a transport whose it is."""
    configured = (app for app in list(_state._get_active_apps()) if app.configured)
    return [app for app in configured if SCHEME in str(app.conf.broker_write_url)]
