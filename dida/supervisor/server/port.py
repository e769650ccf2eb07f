"""The supervisor's own HTTP port, which answers the platform's probes and the other servers' inquiries.

An empty server has no certificate, and a cluster's authority need not come from the secret. So inquiries do not use
TLS. They are encrypted and authenticated with a key that is derived from the secret, and each reply is bound to its
request, so that an old "empty" cannot be replayed.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from contextlib import closing, suppress
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from threading import Lock, Thread
from typing import Any

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from msgspec import json

from dida.base import decoding
from dida.base.addresses import Address
from dida.errors import DidaError, UserError
from dida.machine.cluster.standing import Report
from dida.protocols.security.server_secret import ServerSecret

PATH = "/standing"
TIMEOUT = 3.0
MAX_BYTES = 8192
MAX_CONNECTIONS = 50
"""The limit on open connections. Beyond it, the oldest one is closed."""
NONCE_BYTES = 12


class Cipher:
    """Encrypts and authenticates messages between servers that share a secret."""

    def __init__(self, secret: ServerSecret) -> None:
        self._key = AESGCM(secret.derive("server inquiry"))

    def encrypt(self, content: bytes, in_reply_to: bytes = b"") -> bytes:
        """Encrypt a message with a random nonce, and bind it to the request `in_reply_to`."""
        nonce = os.urandom(NONCE_BYTES)
        return nonce + self._key.encrypt(nonce, content, in_reply_to)

    def decrypt(self, message: bytes, in_reply_to: bytes = b"") -> bytes:
        """Return the content of a message. Raises ValueError unless it is authentic."""
        try:
            return self._key.decrypt(message[:NONCE_BYTES], message[NONCE_BYTES:], in_reply_to)
        except InvalidTag:
            raise ValueError("the message is not authentic") from None


def inquire(server: Address, asker: str, cipher: Cipher) -> Report | str:
    """Return a server's authenticated report, or the reason why there is none."""
    request = cipher.encrypt(asker.encode())
    try:
        with closing(HTTPConnection(server.host, server.port, timeout=TIMEOUT)) as connection:
            connection.request("POST", PATH, request)
            with connection.getresponse() as response:
                if response.status == HTTPStatus.FORBIDDEN:
                    return "it has another DIDA_SERVER_SECRET"
                if response.status == HTTPStatus.SERVICE_UNAVAILABLE:
                    return "it cannot read its volume"
                return decoding.decode(cipher.decrypt(response.read(MAX_BYTES), request), type=Report)
    except (socket.gaierror, UnicodeError):
        return "its name does not resolve"
    except OSError:
        return f"no answer on port {server.port}"
    except (HTTPException, ValueError):
        return f"the answer on port {server.port} is not authentic"


class ServerPort(ThreadingTCPServer):
    """The HTTP server for health probes and other servers' inquiries. It runs in background threads until `close`.

    An empty host means every address. Raises UserError.
    """

    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = MAX_CONNECTIONS

    def __init__(
        self, host: str, port: int, cipher: Cipher, report: Callable[[str], Report], obstacle: Callable[[], str]
    ) -> None:
        """`obstacle` returns why the server is not ready, or an empty string if it is."""
        self.cipher = cipher
        self.report = report
        self.obstacle = obstacle
        self._open: list[socket.socket] = []
        self._lock = Lock()
        if ":" in host or (not host and socket.has_dualstack_ipv6()):
            self.address_family = socket.AF_INET6
        try:
            super().__init__((host, port), _Request)
        except OSError as problem:
            reason = (problem.strerror or "").lower()
            raise UserError(f"cannot listen on port {port} ({reason}): stop what listens there") from None
        Thread(target=self.serve_forever, name="probes", daemon=True).start()

    def server_bind(self) -> None:
        if self.address_family == socket.AF_INET6:
            self.socket.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        super().server_bind()

    def process_request(self, request: Any, client_address: Any) -> None:
        with self._lock:
            self._open.append(request)
            if len(self._open) > MAX_CONNECTIONS:
                with suppress(OSError):
                    self._open.pop(0).shutdown(socket.SHUT_RDWR)
        super().process_request(request, client_address)

    def close_request(self, request: Any) -> None:
        with self._lock:
            if request in self._open:
                self._open.remove(request)
            super().close_request(request)

    def close(self) -> None:
        """Stop listening."""
        self.shutdown()
        self.server_close()


class _Request(BaseHTTPRequestHandler):
    server: ServerPort
    timeout = TIMEOUT

    def handle(self) -> None:
        with suppress(OSError):  # The peer has gone.
            super().handle()

    def log_message(self, format: str, *args: Any) -> None:
        """Keep probes out of the log."""

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        if path not in ("/healthz", "/readyz"):
            self._reply(HTTPStatus.NOT_FOUND)
        elif path == "/readyz" and (obstacle := self.server.obstacle()):
            self._reply(HTTPStatus.SERVICE_UNAVAILABLE, f"{obstacle}\n".encode())
        else:
            self._reply(HTTPStatus.OK)

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_POST(self) -> None:
        if self.path != PATH:
            self._reply(HTTPStatus.NOT_FOUND)
            return
        try:
            length = int(self.headers.get("Content-Length", "0"))
            request = self.rfile.read(min(max(length, 0), MAX_BYTES))
            asker = self.server.cipher.decrypt(request).decode()
        except ValueError:
            self._reply(HTTPStatus.FORBIDDEN)
            return
        try:
            report = self.server.report(asker)
        except (DidaError, OSError):
            self._reply(HTTPStatus.SERVICE_UNAVAILABLE)
        else:
            self._reply(HTTPStatus.OK, self.server.cipher.encrypt(json.encode(report), request))

    def _reply(self, status: HTTPStatus, body: bytes = b"") -> None:
        body = body or f"{status.phrase}\n".encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)
