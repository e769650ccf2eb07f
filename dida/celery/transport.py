"""A kombu transport that only publishes: each message becomes a durable run."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache, partial
from itertools import islice
from traceback import walk_stack
from typing import TYPE_CHECKING, Any

from celery import _state, signals
from celery.exceptions import ImproperlyConfigured
from kombu.common import Broadcast
from kombu.exceptions import ChannelError, OperationalError
from kombu.serialization import loads
from kombu.transport import virtual
from msgspec.structs import replace

from dida import __version__
from dida.base.addresses import without_password
from dida.blobs.references import MAX_ON_LINE, size_on_line
from dida.celery.beat_guard import notice_beat
from dida.celery.client import SCHEME, connected, destination_of
from dida.celery.deferred_chords import attach_setups
from dida.celery.message import EPILOGUE, MAX_TAG_LENGTH, TaskMessage, operator_name
from dida.celery.options import attach_options
from dida.celery.outbox import Beat, current_outbox, send_through
from dida.celery.replies import Replies, Unsupported
from dida.celery.sending import Unroutable, current_series, holds_back
from dida.celery.sensitive_messages import HEADER, carried_operators, with_inherited_mark
from dida.client.lowlevel import RequestTemplate, ask_leader, store_input
from dida.client.sending.shared import Destination, create_queue, submit, test_client
from dida.errors import DidaError, IdInUse, UserError, plain
from dida.functions.origin import bulk_for_send, on_direct_call, with_origin
from dida.functions.warnings import collector
from dida.protocols.wire.runs import TASK_ID, CallInfo, ListWorkers, Run, fingerprint_of
from dida.sql.sender import envelope_for

if TYPE_CHECKING:
    from dida.client.sync import Client

PIDBOX = ".pidbox"
"""The name suffix of the exchanges and queues of Celery's remote control."""
NO_CONSUMERS = "DIDA has no consumers or events: run tasks with dida up, and watch them with dida top or the dashboard"

_replies: ContextVar[Replies] = ContextVar("replies")
"""The replies to the caller's last remote command.

kombu sends a command on one connection, and collects the replies on another.
"""


class Channel(virtual.Channel):
    """A kombu channel that submits tasks as runs. It routes them itself, since DIDA has no exchanges."""

    _has_bindings = False

    @property
    def destination(self) -> Destination:
        """The system that the connection's URL names."""
        destination: Destination = self.connection.destination
        return destination

    @property
    def client(self) -> QueueLengths:
        """A stand-in for the Redis transport's client, through which applications read a queue's length."""
        return QueueLengths(self)

    def basic_publish(self, message: dict[str, Any], exchange: str, routing_key: str, **options: Any) -> None:
        """Submit a task as a run, insert it into an outbox, or execute a remote-control command.

        Normally the task is stored by the time this returns. Inside `dida.bulk`, it may only be buffered. A task's own
        retry usually continues the current run instead of being submitted.
        """
        headers, properties = message["headers"], message["properties"]
        if "task" not in headers or "id" not in headers:
            self._publish_other(message, exchange)
            return
        if on_direct_call.get() is not None:
            name = headers["task"]
            raise UserError(f"a flow would send {name} again at every replay: write await flow.call(task, ...)")
        properties["delivery_info"] = {"exchange": exchange, "routing_key": routing_key}
        task = TaskMessage(headers, properties, message["body"], message["content-type"], message["content-encoding"])
        task.check_eta()
        task = with_inherited_mark(task)
        is_held = holds_back.get()
        is_retry = is_held is not None and headers.get("retries")
        outbox = None if is_retry else current_outbox(self.connection.client.transport_options)
        if outbox is not None:
            attach_setups(task)
        queues = self._queues(exchange, routing_key)
        run_options = attach_options(task, len(queues))
        for queue in queues:
            if is_held is not None and is_held(task, queue):
                self._ensure_queue(queue)
                continue
            _offer_to_test(task)
            fields = _run_fields(task, queue, run_options)
            if outbox is None:
                self._submit(task, fields)
            else:
                row = envelope_for(task.encode(), operator_name(task.name), fields, creates_queue=True)
                send_through(outbox, row, task.id)

    def _publish_other(self, message: dict[str, Any], exchange: str) -> None:
        if exchange.endswith(PIDBOX):
            self._control(message)
            return
        if any(exchange == app.conf.event_exchange for app in _applications()):
            return  # a broker also drops the events that nobody listens to
        raise ImproperlyConfigured("DIDA carries only Celery's tasks, in its protocol 2: remove task_protocol = 1")

    def _control(self, message: dict[str, Any]) -> None:
        from dida.celery.control import answer  # slow to import, and most senders do not need it

        kind = message["content-type"]  # any is safe, since the caller has just serialized the command
        command = loads(message["body"], kind, message["content-encoding"], accept=[kind])
        _replies.set(answer(self.destination, command, _applications()))

    def basic_consume(self, queue: str, *args: Any, **options: Any) -> None:
        """Start consuming the replies to a remote command. Raises Unsupported for any other queue."""
        if not (queue.endswith(PIDBOX) and ".reply." in queue):
            raise Unsupported(NO_CONSUMERS)
        super().basic_consume(queue, *args, **options)
        self.connection.reply_queue = queue
        self.connection.replies = _replies.get(Replies({}))
        _replies.set(Replies({}))

    def _get(self, queue: str, timeout: float | None = None) -> None:
        raise Unsupported(NO_CONSUMERS)

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        """Declare a queue, and report its length. This does not create the queue in DIDA.

        An outage raises an error, and so does a missing queue with `passive`. Inside kombu's `Queue.declare()`, the
        system is not asked, and the length is 0.
        """
        if options.get("auto_delete") and any(queue == app.thread_oid for app in _applications()):
            raise Unsupported('DIDA does not carry the replies of the rpc:// backend: set result_backend = "dida://"')
        declared = super().queue_declare(queue, **options)
        if not passive and _is_inside_declare():
            return declared
        with connected(self.destination, f"look at the queue {queue}") as client:
            queues = client.queues()
        for each in queues:
            if each.name == queue:
                return declared._replace(message_count=each.queued)
        if not passive:
            return declared
        raise ChannelError(f"NOT_FOUND - no queue {queue!r}", (50, 10), "Channel.queue_declare", "404")

    def _purge(self, queue: str) -> int:
        with connected(self.destination, f"purge the queue {queue}") as client:
            return client.purge_queue(queue) if any(each.name == queue for each in client.queues()) else 0

    def queue_delete(self, queue: str, *args: Any, **options: Any) -> None:
        """Delete the reply queue of a remote command. Raises Unsupported for any other queue."""
        if not queue.endswith(PIDBOX):
            raise Unsupported(f"Celery cannot delete a queue of DIDA: use dida queue delete {queue}")
        self.queue_unbind(queue, queue.partition(".")[2], queue.partition(".")[0])

    def _queues(self, exchange: str, routing_key: str) -> list[str]:
        if exchange and not self._has_bindings:
            for app in _applications():
                for queue in list(app.amqp.queues.values()):
                    if not isinstance(queue, Broadcast):
                        queue(self).declare()
            self._has_bindings = True
        queues = sorted(filter(None, self._lookup(exchange, routing_key)))
        if not queues:
            raise Unroutable(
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

    def _submit(self, task: TaskMessage, fields: Mapping[str, Any]) -> None:
        input = task.encode()
        series = current_series()
        bulk = bulk_for_send()
        connect = partial(connected, self.destination, f"send {task.name}")
        start = submit if series is None else _submit_in_series
        with connect() as client:
            if size_on_line(input) > MAX_ON_LINE:
                input = store_input(client, input)
            key = series.next_key() if series else None
            request = _template(task.name).request_of(client, input, key=key, **fields)
            if bulk is None:
                start(client, request)
        if bulk is not None:
            try:
                bulk.add(client, request, connect, start)
            except DidaError as problem:
                raise OperationalError(plain(problem)) from problem
        self.connection.is_checked = True
        if series:
            series.sent += 1


@lru_cache(1024)
def _template(task: str) -> RequestTemplate:
    return RequestTemplate(operator_name(task), {})


def _submit_in_series(client: Client, request: Run) -> str:
    """Submit a run under an idempotency key from `sent_once`, and return the run's id.

    Return an empty string if a different run already has that key. This happens when an earlier attempt sent the same
    message, but its headers named another sender.
    """
    with suppress(IdInUse):
        return submit(client, request)
    return ""


class QueueLengths:
    """Imitates a Redis client's `llen`, the only one of its methods that applies to DIDA."""

    def __init__(self, channel: Channel) -> None:
        self._channel = channel

    def llen(self, name: str) -> int:
        """Return the number of tasks that are queued, or 0 if there is no such queue."""
        return int(self._channel.queue_declare(name).message_count)


def _is_inside_declare() -> bool:
    """Return True if kombu's `Queue.declare()` is on the call stack.

    kombu calls that method when it sends a task, and ignores the queue's length. So the length need not be fetched.
    Only the stack tells this call from `Queue.queue_declare()`, which does need the length.
    """
    return _is_inside("Queue.declare", 7)


def _is_inside_publish() -> bool:
    """Return True if kombu connects in order to send a message. The transport is not told why it connects."""
    return _is_inside("Producer._publish", 16)


def _is_inside(function: str, depth: int) -> bool:
    callers = islice(walk_stack(sys._getframe(2)), depth)
    return any(frame.f_code.co_qualname == function for frame, _ in callers)


def _run_fields(task: TaskMessage, queue: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of the `Run` request for a task's message, such as its queue, priority and delay."""
    call = CallInfo(
        summary=task.summary,
        arguments=task.arguments,
        awaits_operator=True,
        epilogue=EPILOGUE,
        sensitive=bool(task.headers.get(HEADER)),
        carries=carried_operators(task),
        fingerprint=fingerprint_of(task.body) if options.get("unique") else "",
    )
    return {
        **options,
        "durable": True,
        "queue": queue,
        "priority": task.priority,
        "delay": task.delay(),
        "tags": {**options.get("tags", {}), TASK_ID: task.id[:MAX_TAG_LENGTH]},
        "call": with_origin(call),
    }


def _offer_to_test(task: TaskMessage) -> None:
    client = test_client()
    if client is not None:
        from dida.celery.definition import offer_to_test  # other senders do not need the runner

        current = _state.get_current_app()  # if several applications have a task of that name, the last one counts
        offer_to_test(client, sorted(_applications(), key=lambda app: app is current), task.name)


class Transport(virtual.Transport):
    """The kombu transport for DIDA. Set `broker_transport = "dida.celery:Transport"` and `broker_url = "dida://"`."""

    Channel = Channel
    can_parse_url = True
    driver_type = driver_name = "dida"
    implements = virtual.Transport.implements.extend(exchange_type=frozenset(["direct", "topic", "fanout"]))

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        found = [destination_of(url, client.transport_options, "broker_url") for url in client.alt or [client.hostname]]
        self.destination = replace(found[0], url=tuple(url for each in found for url in each.url))
        self._has_outbox = bool((client.transport_options or {}).get("outbox"))
        self.is_checked = False
        """True once the connection counts as healthy.

        A connection that was opened only to send a task counts as healthy after a successful send.
        """
        self.known_queues: set[str] = set()
        self.replies = Replies({})
        """The replies to a remote command that have not been delivered to `reply_queue` yet."""
        self.reply_queue = ""

    def establish_connection(self) -> Any:
        """Connect, and raise OperationalError if DIDA does not answer. Health checks rely on that error.

        DIDA is not contacted in these cases:

        - Inside a step or a flow.
        - When connecting for a send, which notices an outage by itself.
        - With an outbox, which works while DIDA is down.
        - In `celery beat`, which survives a failed send but not a failed connection.
        """
        notice_beat()
        may_be_down = Beat.is_running or self._has_outbox
        if may_be_down or collector.get() is not None or on_direct_call.get() is not None:
            self.is_checked = True
        elif not _is_inside_publish():
            with connected(self.destination, "connect") as client:
                ask_leader(client, ListWorkers())
            self.is_checked = True
        return super().establish_connection()

    def verify_connection(self, connection: Any) -> bool:
        """Return True if the connection counts as healthy, or if a task is being sent right now.

        A connection that was opened for sending stays open even if the send fails. Returning False for it makes a
        health check contact DIDA.
        """
        return self.is_checked or _is_inside_publish()

    def drain_events(self, connection: Any, timeout: float | None = None, **options: Any) -> None:
        """Deliver the next reply to a remote command. Once all workers have replied, raise TimeoutError at once."""
        reply = self.replies.take(timeout)
        as_it_is = {"content-type": "application/text", "content-encoding": "binary"}
        self._deliver({"body": reply, **as_it_is, "properties": {"delivery_tag": ""}}, self.reply_queue)

    def driver_version(self) -> str:
        """Return DIDA's version."""
        return __version__

    @staticmethod
    def as_uri(uri: str, include_password: bool = False, mask: str = "**") -> str:
        """Return the URL as it was written, but without a password unless that is asked for."""
        return uri if include_password else without_password(uri)


def _applications() -> list[Any]:
    """Return this process's Celery applications that have loaded their settings, and send to DIDA.

    kombu does not tell a transport its application.
    """
    configured = (app for app in list(_state._get_active_apps()) if app.configured)
    return [app for app in configured if SCHEME in str(app.conf.broker_write_url)]


def _refuse_worker(sender: Any, **details: Any) -> None:
    """Stop `celery worker` before it starts a pool, if its broker is DIDA.

    It raises SystemExit, because Celery would only log any other exception.
    """
    if hasattr(sender, "Blueprint") and SCHEME in str(sender.app.conf.broker_read_url):
        raise SystemExit("DIDA's own workers run this application's tasks: use dida up in place of celery worker")


signals.worker_init.connect(_refuse_worker)
