"""Celery's remote control. The sender's own process asks DIDA, and composes the replies that workers would send."""

from __future__ import annotations

import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any

from celery import VERSION, current_app, states
from celery.backends.base import DisabledBackend
from click import ClickException
from kombu.exceptions import KombuError
from kombu.matcher import match
from kombu.utils.functional import maybe_list

from dida.base.addresses import Address, is_loopback
from dida.celery.message import EPILOGUE, PREFIX, TaskMessage, operator_name
from dida.celery.sensitive import stand_in
from dida.client.lowlevel import ask_leader, load_value
from dida.client.results import WorkerInfo
from dida.client.sync import Client
from dida.errors import DidaError
from dida.protocols.wire.durable import MAX_REVOKED_AT_ONCE, ListTasks, Revoke, Stage
from dida.protocols.wire.messages import Status
from dida.protocols.wire.runs import ListWorkers

KILL = (9, "KILL", "SIGKILL")
ENDING_SIGNALS = (*KILL, 2, "INT", "SIGINT", 3, "QUIT", "SIGQUIT", 15, "TERM", "SIGTERM")
"""The workers' signals in Celery's spellings. A client on Windows has no constants for some of them."""
MAX_TAG = 200
MAX_RESERVED = 10_000
"""The most tasks that `reserved` lists. Celery also shows only the head of a queue there."""
STATUS_TIMEOUT = 1.0
ATTRIBUTES = ("exchange", "routing_key", "rate_limit")
"""Those that `registered` shows by default."""
COMMANDS = ("revoke", "terminate", "ping", "registered", "active", "reserved", "scheduled")
COUNTERPARTS = {
    "active_queues": "dida queue list",
    "add_consumer": "dida queue resume",
    "cancel_consumer": "dida queue pause",
    "conf": "celery report",
    "pool_restart": "dida restart workers",
    "query_task": "dida show TASK_ID",
    "rate_limit": "dida queue set QUEUE --rate",
    "revoke_by_stamped_headers": "revoke with the tasks' ids",
    "revoked": "dida runs --phase cancelled",
    "shutdown": "dida drain or dida down",
    "time_limit": "the task's time_limit and dida deploy",
    **dict.fromkeys(("autoscale", "pool_grow", "pool_shrink"), "worker_concurrency and dida restart workers"),
    **dict.fromkeys(("enable_events", "disable_events", "heartbeat"), "dida top or the dashboard"),
}


class Unsupported(ClickException, NotImplementedError):
    """DIDA has something else in place of this. The `celery` command prints it without a traceback."""


def check_command(name: str) -> None:
    """Raise Unsupported for a command that DIDA does not answer."""
    if name not in COMMANDS:
        raise Unsupported(f"DIDA does not support Celery's command {name}: use {COUNTERPARTS.get(name, 'dida status')}")


def answer(client: Client, command: Mapping[str, Any], applications: Sequence[Any]) -> dict[str, Any]:
    """Carry out a message of kombu's pidbox, and return the reply of each node that it addresses."""
    name = command["method"]
    arguments = command["arguments"]
    is_selective = command.get("destination") or command.get("pattern")
    workers = _workers(client, name) if is_selective or "ticket" in command else []
    nodes = {each.id: f"{each.id}@{_hostname(client, each)}" for each in workers}
    addressed = {id: node for id, node in nodes.items() if _is_addressed(node, command)}
    if name in ("revoke", "terminate") and (addressed or not is_selective):
        text = _revoke(client, arguments, name == "terminate" or bool(arguments.get("terminate")), applications)
        return {node: {"ok": text} for node in addressed.values()}
    if name == "ping" or not addressed:
        return {node: {"ok": "pong"} for node in addressed.values()}
    if name == "registered":
        found = list(_registered(client, arguments, applications))
        return {node: [text for text, having in found if id in having] for id, node in addressed.items()}
    tasks: dict[str, list[Any]] = {node: [] for node in nodes.values()}
    for entry in islice(_entries(client, name), MAX_RESERVED if name == "reserved" else None):
        text = load_value(client, entry["input"])
        if text.startswith(PREFIX):
            node = nodes.get(entry["worker"]) or min(tasks)
            tasks[node].append(_describe(TaskMessage.decode(text), entry, name, node, bool(arguments.get("safe"))))
    return {node: tasks[node] for node in addressed.values()}


def _workers(client: Client, command: str) -> list[WorkerInfo]:
    """Health checks rely on `ping`, so only the workers that have the application answer it."""
    request = ListWorkers(having=EPILOGUE if command == "ping" else "")
    listed = ask_leader(client, request)["workers"]
    return [WorkerInfo(each) for each in listed if each["reachable"]]


def _hostname(client: Client, worker: WorkerInfo) -> str:
    with suppress(DidaError, KeyError):  # only the schedulers may be able to reach it
        return str(client.ask(worker.url, Status(deadline=STATUS_TIMEOUT)).object["hostname"])
    host = Address.parse(worker.url).host
    return socket.gethostname() if is_loopback(host) else host


def _is_addressed(node: str, command: Mapping[str, Any]) -> bool:
    if command.get("destination"):
        return node in command["destination"]
    return not command.get("pattern") or bool(match(node.encode(), command["pattern"], command["matcher"]))


def _revoke(client: Client, arguments: Mapping[str, Any], terminate: bool, applications: Sequence[Any]) -> str:
    signal = arguments.get("signal") or "SIGTERM"
    if terminate and signal not in ENDING_SIGNALS:
        raise Unsupported(f"DIDA cannot send {signal} to a task: leave out the signal, or use soft_time_limit")
    ids = tuple(str(id)[:MAX_TAG] for id in maybe_list(arguments.get("task_id")) or () if id)
    senders = [app for app in applications if len(applications) == 1 or app is current_app._get_current_object()]
    kill = terminate and signal in KILL
    terminated = []
    for start in range(0, len(ids), MAX_REVOKED_AT_ONCE):
        request = Revoke(ids[start : start + MAX_REVOKED_AT_ONCE], terminate, spare_native=True, kill=kill)
        reply = ask_leader(client, request)
        terminated += reply["terminated"]
        if VERSION >= (5, 6) and senders:
            _mark_unsent(senders[0].backend, reply["unknown"])
    if terminate:
        return f"terminate: {', '.join(terminated) or 'tasks unknown'}"
    return f"tasks {set(ids)} flagged as revoked"


def _mark_unsent(backend: Any, ids: Sequence[str]) -> None:
    """Record the state of revoked tasks that have no run yet, as Celery's worker does."""
    if isinstance(backend, DisabledBackend):
        return
    for id in ids:
        if backend.get_state(id) == states.PENDING:
            backend.mark_as_revoked(id, reason="revoked")


def _registered(
    client: Client, arguments: Mapping[str, Any], applications: Sequence[Any]
) -> Iterator[tuple[str, list[str]]]:
    """Yield each task's description with its workers. A task that this process lacks is known by its dotted name."""
    attributes = [each for each in arguments.get("taskinfoitems") or ATTRIBUTES if not each.startswith("_")]
    tasks = {operator_name(name): task for app in applications for name, task in app.tasks.items()}
    for operator in client.operators():
        task = tasks.get(operator.operator)
        name = operator.operator if task is None else task.name
        is_hidden = name == EPILOGUE or (name.startswith("celery.") and not arguments.get("builtins"))
        if is_hidden or (task is None and "." not in name):
            continue
        values = [f"{each}={getattr(task, each)}" for each in attributes if getattr(task, each, None) is not None]
        yield f"{name} [{' '.join(values)}]" if values else name, operator.workers


def _entries(client: Client, stage: Stage) -> Iterator[dict[str, Any]]:
    start: int | None = 0
    while start is not None:
        page = ask_leader(client, ListTasks(stage, start))
        yield from (each | {"input": stand_in(each["hidden"])} if "hidden" in each else each for each in page["tasks"])
        start = page.get("next")


def _describe(message: TaskMessage, entry: Mapping[str, Any], stage: Stage, node: str, safe: bool) -> dict[str, Any]:
    """Return what Celery's `Request.info` would. Only JSON is decoded, since another sender's pickle could run code."""
    received = message.as_received({"application/json"}, False)
    args = message.headers.get("argsrepr")
    kwargs = message.headers.get("kwargsrepr")
    if not safe:
        with suppress(KombuError, TypeError, ValueError):
            args, kwargs, _ = received.payload
    request = {
        "id": message.id,
        "name": message.headers.get("shadow") or message.name,
        "args": args,
        "kwargs": kwargs,
        "type": message.name,
        "hostname": node,
        "time_start": entry["began"] if stage == "active" else None,
        "acknowledged": not entry["repeatable"],
        "delivery_info": {**received.delivery_info, "priority": message.priority},
        "worker_pid": None,
    }
    if stage == "scheduled":
        return {"eta": message.headers.get("eta"), "priority": 6, "request": request}  # that of Celery's timer
    return request
