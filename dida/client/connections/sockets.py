"""Blocking connections of the line protocol: one request at a time on each, and as many as are needed at once."""

from __future__ import annotations

import select
import socket
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from errno import EHOSTUNREACH, ENETUNREACH
from io import BufferedReader

from dida.base.addresses import Address
from dida.client.forks import PerProcess
from dida.errors import TIMED_OUT, DidaError, SpeaksHttp, Unavailable, Unreachable, Untrusted
from dida.process.clock import monotonic
from dida.protocols.connections.dialling import dial, set_option
from dida.protocols.security.client import Access
from dida.protocols.security.pinning import HandshakeTimeout
from dida.protocols.security.proofs import token_for
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import Auth, Error, Reply, Request

ACCEPT_TIMEOUT = 3.0
"""How many seconds a host gets to accept a connection, unless the caller's timeout is shorter.

The host's kernel accepts connections even while the node's process gets no CPU time.
"""
MAX_IDLE_CONNECTIONS = 8
"""The maximum number of idle connections to one node that are retained for reuse."""
TLS_MISMATCH = "tls_mismatch"
"""The name of a field in an `Unreachable` error. It is set if the peer answered, but TLS negotiation failed."""
SILENT_NODE = "silent_node"
"""The field of a `timed-out` error that holds the address of the node which did not reply."""


def refused(address: Address, problem: OSError, connecting: bool = False) -> Unreachable:
    """Convert the OSError of a failed attempt to connect into an Unreachable error that explains it."""
    if message := getattr(problem, "verify_message", ""):
        return Untrusted(f"{address} is not a node of this cluster: {message}")
    if reason := getattr(problem, "reason", ""):
        return Unreachable(f"{address} and this client do not agree on TLS: {reason}", object={TLS_MISMATCH: True})
    is_down = isinstance(problem, socket.gaierror | TimeoutError) or problem.errno in (EHOSTUNREACH, ENETUNREACH)
    why = "the name does not resolve" if isinstance(problem, socket.gaierror) else problem.strerror or problem
    return Unreachable(
        f"cannot connect to {address}: {why}", object={"host_is_down": True} if is_down and connecting else None
    )


def slow_handshake(address: Address, timeout: float) -> Unreachable:
    """Return the error for a node that has accepted a connection, but has not finished the TLS handshake."""
    return Unreachable(f"cannot connect to {address}: no TLS handshake within {timeout:g} s", object={"is_slow": True})


def after_handshake(timeout: float, spent: float) -> float:
    """Return the timeout that remains for a request after connecting has taken `spent` seconds.

    Only the time beyond ACCEPT_TIMEOUT is deducted, and the timeout is never cut to less than ACCEPT_TIMEOUT.
    """
    return min(timeout, max(ACCEPT_TIMEOUT, timeout + ACCEPT_TIMEOUT - spent))


@contextmanager
def connection_errors(address: Address, timeout: float) -> Iterator[None]:
    """Turn the errors of an open connection into DidaErrors."""
    try:
        yield
    except TimeoutError:
        text = f"no reply from {address} within {timeout:g} s"
        raise DidaError(TIMED_OUT, text, object={SILENT_NODE: str(address)}) from None
    except OSError as problem:
        raise Unavailable(f"lost the connection to {address}: {problem.strerror or problem}") from None


class Connection:
    """One connection to one node."""

    def __init__(self, address: Address, access: Access, timeout: float = ACCEPT_TIMEOUT, auth: bool = True) -> None:
        """Connect to a node. `timeout` limits each reply of the handshake.

        With `auth`, the token, if any, is sent in an `auth` request.
        """
        self._address = address
        self._buffer = grammar.LineBuffer(grammar.LONGEST_LINE)
        self._lines: list[bytes] = []
        """The lines that have been received but not read yet."""
        self.kind = ""
        """The kind of node in the server's certificate; empty without TLS."""
        try:
            access.learn_authority(address, min(ACCEPT_TIMEOUT, timeout), timeout)
            self._socket = dial(address, min(ACCEPT_TIMEOUT, timeout))
        except HandshakeTimeout:
            raise slow_handshake(address, timeout) from None
        except OSError as problem:
            raise refused(address, problem, connecting=True) from None
        try:
            set_option(self._socket, socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            set_option(self._socket, socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # a node may vanish with its address
            if access.current() is not None:
                self._socket.settimeout(timeout)
                self._show(access, timeout, auth)
        except TimeoutError:
            self.close()
            raise slow_handshake(address, timeout) from None
        except OSError as problem:
            self.close()
            raise refused(address, problem) from None
        except BaseException:
            self.close()
            raise

    def _show(self, access: Access, timeout: float, auth: bool) -> None:
        """Perform the TLS handshake, verify the peer's identity, and with `auth` send the client's token."""
        assert access.context is not None
        self._socket = secured = access.context.wrap_socket(self._socket, server_hostname=self._address.host)
        node = access.check(self._address.host, secured.getpeercert(), is_gateway=not auth)
        self.kind = node.kind if node else ""
        if access.token and auth:
            reply = self.ask(Auth(token_for(node, access.token)), timeout)
            if isinstance(reply, Error):
                raise DidaError(reply.code, *reply.words)

    def ask(self, request: Request, timeout: float) -> Reply:
        """Send a request and return the reply. After an exception, the connection must not be reused."""
        line = grammar.encode(request)
        if self._socket.gettimeout() != timeout:  # setting it is a system call
            self._socket.settimeout(timeout)
        try:
            self._socket.sendall(line + b"\r\n")  # an HTTP server waits for both
            while not (lines := self._buffer.take(self._received())):
                pass
        except OSError:
            with connection_errors(self._address, timeout):
                raise
        if lines[0].startswith(b"HTTP/"):
            raise SpeaksHttp(f"{self._address} speaks HTTP")
        return grammar.decode_reply(lines[0])[1]

    def post(self, data: bytes, timeout: float) -> bytes:
        """Send bytes and return all that arrives until the peer closes."""
        self._socket.settimeout(timeout)
        with connection_errors(self._address, timeout), self._socket.makefile("rb") as stream:
            self._socket.sendall(data)
            return stream.read()

    def send(self, data: bytes, timeout: float) -> None:
        """Send bytes. The timeout also holds for the reads that follow. Raises OSError."""
        self._socket.settimeout(timeout)
        self._socket.sendall(data)

    def incoming(self) -> BufferedReader:
        """Return the incoming bytes as a stream, which the caller must close."""
        return self._socket.makefile("rb")

    def say(self, line: str, timeout: float) -> Iterator[str]:
        """Send a raw line, and yield the lines of the reply.

        The reply to `help` has many lines, and ends with `ok`.
        """
        self._socket.settimeout(timeout)
        self._socket.sendall(line.encode("utf-8", "surrogateescape") + b"\r\n")
        yield from self.next_reply()

    def next_reply(self) -> Iterator[str]:
        """Yield the lines that arrive, up to the end of the next reply. Raises OSError."""
        text = ""
        while text.partition(" ")[0] not in ("ok", "no", "error") and not text.startswith("#"):
            if not self._lines:
                self._lines = self._buffer.take(self._received())
                continue
            text = self._lines.pop(0).decode(errors="replace")
            yield text

    def take_lines(self, timeout: float) -> list[str]:
        """Return the lines that have arrived, waiting up to `timeout` seconds if there are none. Raises OSError."""
        lines, self._lines = self._lines, []
        if not lines:
            self._socket.settimeout(timeout)
            with suppress(TimeoutError):
                lines = self._buffer.take(self._received())
        return [line.decode(errors="replace") for line in lines]

    def _received(self) -> bytes:
        data = self._socket.recv(2**16)
        if not data:
            raise OSError("closed by the node")
        return data

    @property
    def local_host(self) -> str:
        """This side's IP address."""
        return str(self._socket.getsockname()[0])

    @property
    def is_closed(self) -> bool:
        """True if the node has closed the connection."""
        if not hasattr(select, "poll"):  # eventlet removes it, but its own select() takes any descriptor
            return bool(select.select([self._socket], [], [], 0)[0])
        ready = select.poll()  # select() takes no descriptor from 1024 on
        ready.register(self._socket, select.POLLIN)
        return bool(ready.poll(0))

    def close(self) -> None:
        """Close the connection."""
        self._socket.close()


class Connections:
    """A thread-safe pool of one client's connections."""

    def __init__(self, access: Access | None = None) -> None:
        self._access = access or Access()
        self._free: PerProcess[dict[Address, deque[Connection]]] = PerProcess(dict, _close_all)

    def ask(self, address: Address, request: Request, timeout: float) -> Reply:
        """Send a request to a node and return the reply."""
        pools = self._free.get()
        if address not in pools:
            _drop_closed(pools)
        free = pools.setdefault(address, deque())
        if (connection := _take(free)) is None:
            began = monotonic()
            connection = Connection(address, self._access, timeout)
            timeout = after_handshake(timeout, monotonic() - began)
        try:
            reply = connection.ask(request, timeout)
        except BaseException as problem:
            connection.close()
            if isinstance(problem, DidaError) and problem.code == TIMED_OUT:
                _close_all(pools)  # a NAT that has forgotten one connection has forgotten the idle ones too
            raise
        free = pools.setdefault(address, free)  # another thread may have dropped it while it was empty
        if len(free) < MAX_IDLE_CONNECTIONS:
            free.append(connection)
        else:
            connection.close()
        return reply

    @property
    def has_idle(self) -> bool:
        """True if the pool has a connection to reuse, which its node may have closed meanwhile."""
        return any(self._free.get().copy().values())

    def close(self) -> None:
        """Close all idle connections."""
        _close_all(self._free.get())


def _take(free: deque[Connection]) -> Connection | None:
    with suppress(IndexError):
        while (connection := free.pop()).is_closed:
            connection.close()
        return connection
    return None


def _drop_closed(pools: dict[Address, deque[Connection]]) -> None:
    """Forget the nodes that have closed all their connections."""
    for address, free in pools.copy().items():
        if connection := _take(free):
            pools.setdefault(address, free).append(connection)
        else:
            pools.pop(address, None)


def _close_all(pools: dict[Address, deque[Connection]]) -> None:
    for free in list(pools.values()):
        while connection := _take(free):
            connection.close()
