"""Light stand-ins for Celery's senders and for workers, so that two cores can saturate a real scheduler.

They exchange the lines that the real ones do for a small task: the submission, the step, the marker that it has begun,
and the outcome with its stored result. They run no code. This module imports nothing of DIDA, so that it also loads
the schedulers of other clones.
"""

from __future__ import annotations

import asyncio
import json
import secrets
import threading
import time
import uuid
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import Any, TypeVar, cast

import msgspec

T = TypeVar("T")

QUEUE = "celery"
TASK = "load.stand_in"
"""No real worker has this task, so stand-ins can work beside real ones."""
EPILOGUE = "dida.celery.record_ending"
SENDERS = 64
"""Each sends its next task when the one before is stored, as `delay()` does."""
BACKLOG = 500
"""The most tasks that are sent and have not ended."""
MAX_SHARED = 100
"""The most reports that the protocol allows in one line."""
REGISTER_EVERY = 2.0
TIMEOUT = 120.0

_encode, _decode = msgspec.json.encode, msgspec.json.decode


def submission(key: str, task: str, *args: object, queue: str = QUEUE, **kwargs: object) -> str:
    """Return the line with which `delay()` sends a task. The key must be unique."""
    id = str(uuid.uuid4())
    headers: dict[str, object] = {"lang": "py", "task": task, "id": id, "root_id": id, "retries": 0}
    headers |= dict.fromkeys(("shadow", "eta", "expires", "group", "group_index", "parent_id", "stamped_headers"))
    headers |= {"timelimit": [None, None], "argsrepr": repr(args), "kwargsrepr": repr(kwargs), "origin": "gen1000@host"}
    headers |= {"ignore_result": False, "replaced_task_nesting": 0, "stamps": {}}
    route = {"exchange": "", "routing_key": queue}
    properties = {"correlation_id": id, "reply_to": id, "delivery_mode": 2, "delivery_info": route, "priority": 0}
    body = json.dumps([args, kwargs, dict.fromkeys(("callbacks", "errbacks", "chain", "chord"))])
    content = ["application/json", "utf-8"]
    message = _encode({"celery_headers": headers, "properties": properties, "content": content, "body": body})
    shown = ", ".join([*map(repr, args), *(f"{name}={value!r}" for name, value in kwargs.items())])
    summary = f"{args!r} {kwargs!r}" if kwargs else repr(args)
    call = {"summary": summary, "awaits_operator": True, "epilogue": EPILOGUE, "arguments": f"({shown})"}
    fields = {"id": key, "retry": False, "durable": True, "queue": queue, "tags": {"task_id": id}, "call": call}
    return f"run {_encode(message.decode()).decode()} {task} {_encode(fields | {'deadline': 30.0}).decode()}"


def _outcome(step: dict[str, Any]) -> dict[str, Any]:
    id, after = _decode(step["input"])["celery_headers"]["id"], step["meta"].get("after", {})
    mark = [secrets.randbits(62), 0, 0]
    done = step["chain"][0] | {"output": "null", "ms": 1.5, "start": round(time.time(), 3), "after": after}
    state: dict[str, object] = {"status": "SUCCESS", "result": None, "traceback": None, "children": []}
    value = "t" + json.dumps(state | {"date_done": "2000-01-01T00:00:00.000000+00:00", "task_id": id})
    result = {"key": f"celery-task-meta-{id}", "value": value, "ttl": 86400.0, "finality": "sealed"}
    return {"run": step["meta"]["run"], "chain": [done | {"mark": mark}], "after": after, "result": result}


class _Lines(asyncio.Protocol):
    """One end of a connection. `on_line` returns what to send in answer, and `opened` collects the transports."""

    def __init__(self, on_line: Callable[[bytes], bytes | None], opened: list[asyncio.Transport]) -> None:
        self._on_line = on_line
        self._opened = opened
        self._rest = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._opened.append(self.transport)

    def data_received(self, data: bytes) -> None:
        *lines, self._rest = (self._rest + data).split(b"\r\n")
        self.transport.write(b"".join(filter(None, map(self._on_line, lines))))


class Worker:
    """A worker whose pool has so many processes, and whose tasks take no time."""

    def __init__(self, crowd: Crowd, id: str, processes: int) -> None:
        self.is_listed = asyncio.Event()
        self._crowd = crowd
        self._id = id
        self._processes = processes
        self._last_tag = 0
        self._waiting: dict[int, Callable[[], None]] = {}
        self._reports: list[tuple[str, dict[str, Any], Callable[[], None]]] = []

    async def serve(self) -> None:
        """Listen, and register again and again as a real worker does."""
        loop = asyncio.get_running_loop()
        accept = partial(_Lines, self.answer, self._crowd.transports)
        async with await loop.create_server(accept, "127.0.0.1", 0) as server:
            self._scheduler = await self._crowd.connect(self._on_reply)
            line = f"#0 register {self._id} 127.0.0.1:{server.sockets[0].getsockname()[1]}\r\n"
            while True:
                self._scheduler.write(line.encode())
                await asyncio.sleep(REGISTER_EVERY)

    def answer(self, line: bytes) -> bytes:
        """Return the reply to a line from the scheduler."""
        tag, verb, rest = (*line.split(b" ", 2), b"")[:3]
        reply = b"ok"
        if verb == b"execute":
            self._begin(_decode(rest))
        elif verb == b"several":
            for each, fields in _decode(rest)["lines"]:
                if each == "execute":
                    self._begin(fields)
        elif verb == b"report":
            reply = b"ok %b" % self._id.encode()
        elif verb == b"operators":
            reply = b"ok %b" % _encode(self._listing(_decode(rest)))
            self.is_listed.set()
        return b"%b %b\r\n" % (tag, reply)

    def _listing(self, request: dict[str, Any]) -> dict[str, Any]:
        return {
            "operators": {TASK: "load.py", EPILOGUE: "definition.py"},
            "pooled": [TASK],
            "threads": 2 * self._processes,
            "processes": self._processes,
            "format": request["format"],
        }

    def _begin(self, step: dict[str, Any]) -> None:
        marker = {"run": step["meta"]["run"], "name": "\nbegun", "value": secrets.token_hex(8)}
        self._report("once", marker, partial(self._report, "ended", _outcome(step), self._crowd.on_ended))

    def _report(self, verb: str, fields: dict[str, Any], then: Callable[[], None]) -> None:
        if not self._reports:
            self._flush_soon()
        self._reports.append((verb, fields, then))

    def _flush_soon(self) -> None:
        asyncio.get_running_loop().call_soon(self.flush)

    def flush(self) -> None:
        """Send the reports of one turn of the loop in one line."""
        if not self._reports:
            return
        reports, self._reports = self._reports[:MAX_SHARED], self._reports[MAX_SHARED:]
        if self._reports:
            self._flush_soon()
        first = self._last_tag + 1
        self._waiting.update(zip(count(first), (then for _, _, then in reports)))
        self._last_tag += len(reports)
        verb, fields, _ = reports[0]
        if len(reports) > 1:
            verb, fields = "several", {"first": first, "lines": [report[:2] for report in reports]}
            self._last_tag += 1
        tag = f"{first}-{len(reports)}" if len(reports) > 1 else str(first)
        self._scheduler.write(b"#%b %b %b\r\n" % (tag.encode(), verb.encode(), _encode(fields)))

    def _on_reply(self, line: bytes) -> None:
        tag, status, rest = (*line[1:].split(b" ", 2), b"")[:3]
        if status != b"ok" or rest.startswith(b"superseded"):
            self._crowd.fail(line)
            return
        first, _, shared = tag.partition(b"-")
        apart = _decode(rest)["apart"] if shared and rest else ()
        for number in range(int(first), int(first) + int(shared or 1)):
            if number and number not in apart:
                self._waiting.pop(number)()


class Crowd:
    """The stand-ins around one scheduler. They live on an event loop in a thread of their own."""

    def __init__(self, port: int, loop: asyncio.AbstractEventLoop) -> None:
        self.transports: list[asyncio.Transport] = []
        """Every connection, including those that the scheduler has opened to a worker."""
        self.queues = [QUEUE]
        """The tasks go to these in turn."""
        self._sent = 0
        self._port = port
        self._loop = loop
        self._senders: list[asyncio.Transport] = []
        self._workers: list[asyncio.Task[None]] = []
        self._idle_senders: list[asyncio.Transport] = []
        self._keys = map(f"{secrets.token_hex(8)}:{{}}".format, count(1))
        self._allowed = 0
        """How many more tasks are due to be sent."""
        self._open = 0
        self._left = 0
        self._finished: asyncio.Future[None] = loop.create_future()

    def call(self, work: Coroutine[Any, Any, T]) -> T:
        """Run one of the methods below from another thread."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(TIMEOUT)

    async def connect(self, on_line: Callable[[bytes], bytes | None]) -> asyncio.Transport:
        """Open a connection to the scheduler."""
        transport, _ = await self._loop.create_connection(
            lambda: _Lines(on_line, self.transports), "127.0.0.1", self._port
        )
        return transport

    async def gather(self, workers: int, processes: int) -> None:
        """Start the senders, and workers that have so many processes together."""
        for number in range(workers):
            worker = Worker(self, f"simulated{number + 1}", processes // workers)
            self._workers.append(asyncio.create_task(worker.serve()))
            await asyncio.wait_for(worker.is_listed.wait(), 10)
        self._senders = [await self.connect(partial(self._on_stored, number)) for number in range(SENDERS)]
        self._idle_senders = list(self._senders)

    async def disperse(self) -> None:
        """Close the ports first, so that the scheduler cannot connect again, and then all connections."""
        for worker in self._workers:
            worker.cancel()
        await asyncio.sleep(0.05)
        for transport in self.transports:
            transport.abort()
        await asyncio.sleep(0.05)

    async def send(self, tasks: int, rate: float = 0.0) -> float:
        """Send tasks at that rate, or else as fast as they are taken. Return how many have ended in a second."""
        began = time.perf_counter()
        self._left, self._finished = tasks, self._loop.create_future()
        for number in range(tasks if rate else 0):
            await asyncio.sleep(began + number / rate - time.perf_counter())
            self._send_more(1)
        self._send_more(0 if rate else tasks)
        await self._finished
        return tasks / (time.perf_counter() - began)

    def _send_more(self, due: int = 0) -> None:
        self._allowed += due
        while self._allowed and self._idle_senders and self._open < BACKLOG:
            self._allowed -= 1
            self._open += 1
            self._sent += 1
            queue = self.queues[self._sent % len(self.queues)]
            self._idle_senders.pop().write(f"{submission(next(self._keys), TASK, 0, queue=queue)}\r\n".encode())

    def _on_stored(self, sender: int, line: bytes) -> None:
        if not line.startswith(b"ok"):
            self.fail(line)
        self._idle_senders.append(self._senders[sender])
        self._send_more()

    def on_ended(self) -> None:
        """Count a task whose outcome the scheduler has taken."""
        self._open -= 1
        self._left -= 1
        self._send_more()
        if not self._left:
            self._finished.set_result(None)

    def fail(self, reply: bytes) -> None:
        """End the measurement because the scheduler has refused something."""
        if not self._finished.done():
            self._finished.set_exception(AssertionError(f"the scheduler replied: {reply.decode()}"))


@contextmanager
def crowd(port: int, workers: int, processes: int) -> Iterator[Crowd]:
    """Surround the scheduler at a port with senders, and with workers that have so many processes together."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    it = Crowd(port, loop)
    try:
        it.call(it.gather(workers, processes))
        yield it
    finally:
        it.call(it.disperse())
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
