"""Answers liveness and readiness probes over plain HTTP. They need no token, and reveal only the worker's phase."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dida.services.node_setup.short_requests import ShortRequests


class Probes(ShortRequests):
    """Serves `/healthz` and `/readyz`. `obstacle` returns why the worker is not ready, or an empty string."""

    def __init__(self, reactor: Any, obstacle: Callable[[], str]) -> None:
        super().__init__(reactor)
        self._obstacle = obstacle

    def respond(self, request: bytes, transport: Any) -> tuple[bytes, bytes]:
        method, _, rest = request.partition(b" ")
        path = rest.partition(b" ")[0].partition(b"?")[0]
        if method not in (b"GET", b"HEAD"):
            return b"405 Method Not Allowed\r\nAllow: GET, HEAD", b""
        if path not in (b"/healthz", b"/readyz"):
            return b"404 Not Found", b"this port has only /healthz and /readyz\n"
        if path == b"/readyz" and (obstacle := self._obstacle()):
            return b"503 Service Unavailable", f"{obstacle}\n".encode()
        return b"200 OK", b"ok\n"
