"""One closed-loop generator of compare-and-swap transactions, for DIDA and for etcd.

Each client has its own share of the keys, checks the version that it wrote last, and fails on a refusal. A client is a
generator that yields the bytes to send, or DONE after each transaction, and is sent the bytes that arrive.
"""

from __future__ import annotations

import base64
import secrets
import selectors
import socket
import struct
import time
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from itertools import count, cycle

import msgspec
from attrs import evolve

from benchmarks.common.load import Load, LoadFailed, seen_fields, timed, update_fields
from benchmarks.common.nodes import KEYS

CLIENTS = 50
DONE = None
Client = Generator[bytes | None, bytes, None]

DATA, HEADERS, SETTINGS, PING, WINDOW_UPDATE = 0, 1, 4, 6, 8
END_STREAM = ACK = 1
END_HEADERS = 4


def commits(keys: Sequence[str], size: int = 1) -> Client:
    """DIDA's `commit` of `size` keys."""
    batches = [dict.fromkeys(keys[first : first + size]) for first in range(0, len(keys), size)]
    session = secrets.token_hex(8)
    after: dict[str, int] = {}
    for number, checks in enumerate(cycle(batches), 1):
        changes = msgspec.json.encode({"checks": checks, "writes": dict.fromkeys(checks, "v")})
        reply = yield b"commit {%s,%s\n" % (_client_fields(session, number, after), changes[1:])
        while not reply.endswith(b"\n"):
            reply += yield b""
        if not reply.startswith(b"ok "):
            raise LoadFailed(reply.decode())
        fields = msgspec.json.decode(reply[3:])
        checks.update(fields["versions"])
        after |= fields["after"]
        yield DONE


def writes(keys: Sequence[str]) -> Client:
    """DIDA's plain `write`."""
    session = secrets.token_hex(8)
    after: dict[str, int] = {}
    for number, key in enumerate(cycle(keys), 1):
        reply = yield b"write %s v {%s}\n" % (key.encode(), _client_fields(session, number, after))
        while not reply.endswith(b"\n"):
            reply += yield b""
        if not reply.startswith(b"ok "):
            raise LoadFailed(reply.decode())
        after |= msgspec.json.decode(reply[reply.index(b"{") :])["after"]
        yield DONE


def _client_fields(session: str, number: int, after: Mapping[str, int]) -> bytes:
    return f"{seen_fields(after)},{update_fields(session, number, number)}".encode()


def etcd_json(keys: Sequence[str]) -> Client:
    """etcd's `Txn` over its JSON gateway."""
    names = [base64.b64encode(key.encode()) for key in keys]
    form = b'{"compare":[{"key":"%s","version":%d}],"success":[{"request_put":{"key":"%s","value":"dg=="}}]}'
    for version in count():
        for name in names:
            body = form % (name, version, name)
            reply = yield b"POST /v3/kv/txn HTTP/1.1\r\nHost: e\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)
            if b'"succeeded":true' not in reply:  # a reply is about 500 bytes and arrives in one piece
                raise LoadFailed(f"etcd refused a transaction: {reply!r}")
            yield DONE


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


def _field(number: int, content: bytes) -> bytes:
    return bytes((number << 3 | 2, len(content))) + content


def _varint(number: int) -> bytes:
    return bytes((number,)) if number < 128 else bytes((number & 127 | 128,)) + _varint(number >> 7)


def etcd_grpc(keys: Sequence[str]) -> Client:
    """etcd's `Txn` over gRPC, in raw HTTP/2 frames so that no client library competes with etcd for the cores."""
    out = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _frame(SETTINGS, 0, 0) + _frame(WINDOW_UPDATE, 0, 0, b"\x70\0\0\0")
    headers = b"\x83\x86\x01\x01e\x04\x14/etcdserverpb.KV/Txn\x0f\x10\x10application/grpc"  # HPACK
    parts = [(_field(3, key), _field(2, _field(2, _field(1, key) + _field(2, b"v")))) for key in map(str.encode, keys)]
    data = b""
    for number, (key, put) in enumerate(cycle(parts)):
        txn, stream = _field(1, key + b"\x20" + _varint(number // len(keys))) + put, 2 * number + 1
        out += _frame(HEADERS, END_HEADERS, stream, headers)
        out += _frame(DATA, END_STREAM, stream, len(txn).to_bytes(5) + txn)
        ended = succeeded = False
        while not ended:
            while len(data) < (size := 9 + int.from_bytes(data[:3])):
                data += yield out
                out = b""
            kind, flags, payload, data = data[3], data[4], data[9:size], data[size:]
            if kind in (SETTINGS, PING) and not flags & ACK:
                out += _frame(kind, ACK, 0, payload if kind == PING else b"")
            elif kind == DATA:  # `succeeded` follows the response's header
                succeeded = payload.startswith(b"\x10\x01", 7 + payload[6])
            ended = kind == HEADERS and bool(flags & END_STREAM)
        if not succeeded:
            raise LoadFailed("etcd refused a transaction")
        yield DONE


@contextmanager
def clients(port: int, make: Callable[[Sequence[str]], Client], prefix: str) -> Iterator[Callable[[float], Load]]:
    """Connect the clients, whose keys must not exist yet. Yields a function that runs them for so many seconds."""
    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        for number in range(CLIENTS):
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            client = make([f"{prefix}{key}" for key in range(number, KEYS, CLIENTS)])
            selector.register(connection, selectors.EVENT_READ, (connection, client))
        _run(selector, 0.3)
        yield lambda seconds: _run(selector, seconds)


def _run(selector: selectors.BaseSelector, seconds: float) -> Load:
    taken, sent, begun = [], {}, time.perf_counter()
    for key in selector.get_map().values():
        connection, client = key.data
        sent[connection] = time.perf_counter()
        connection.sendall(next(client))
    while sent:
        if time.perf_counter() > begun + seconds + 30:
            raise LoadFailed("no reply within 30 s")
        for key, _ in selector.select(1):
            connection, client = key.data
            if connection not in sent:
                continue
            if not (data := connection.recv(65_536)):
                raise LoadFailed("the server hung up")
            if (out := client.send(data)) is DONE:
                now = time.perf_counter()
                taken.append(now - sent.pop(connection))
                if now < begun + seconds:
                    out, sent[connection] = next(client), now
            if out:
                connection.sendall(out)
    return evolve(timed(taken), rate=len(taken) / (time.perf_counter() - begun))
