"""The gateway's access checks: it refuses cross-site writes and unknown host names, and authenticates clients.

A page in a browser can send requests to any host, this machine included. The browser says where the page comes from
(`Origin`), and which name it has asked for (`Host`). A name that the gateway does not know may belong to another site
that has changed its address in the meantime (DNS rebinding). IP addresses and names without a dot are safe, since
nobody can register them.
"""

from __future__ import annotations

from collections.abc import Collection
from ipaddress import ip_address
from urllib.parse import urlsplit

from twisted.web.server import Request

from dida.base.permissions import EVERYTHING, NOTHING, Permission
from dida.errors import FORBIDDEN
from dida.http.exchange import BINARY, JSON, Response, problem_response
from dida.protocols.access.authentication import Caller, Gate, refusal_of

READING = ("GET", "HEAD", "OPTIONS")


class Guard:
    """Checks the `Host`, `Origin` and content type of a gateway's requests, and identifies their clients."""

    def __init__(self, hosts: Collection[str] = (), gate: Gate | None = None) -> None:
        """Set up the checks. `hosts` lists the domain names that are allowed in the `Host` header.

        IP addresses and names without a dot are always allowed. `gate` authenticates clients. Without it, every client
        has all permissions.
        """
        self._hosts = {host.lower() for host in hosts}
        self.gate = gate

    def caller(self, request: Request) -> Caller:
        """Return who the client of a request is, and what it may do now."""
        if self.gate is None:
            return Caller(EVERYTHING)
        return self.gate.shown(request.transport, request.getHeader("authorization") or "")

    def refusal(self, request: Request, method: str, upload: bool = False) -> Response | None:
        """Return an error response if a request's `Host`, `Origin` or content type is not acceptable, or else None.

        For GET, HEAD and OPTIONS, only `Host` is checked.
        """
        try:
            return self._refusal(request, method, upload)
        except ValueError:  # unbalanced brackets, or invalid characters
            return problem_response(400, "bad-request", "invalid Host or Origin")

    def _refusal(self, request: Request, method: str, upload: bool) -> Response | None:
        host = request.getHeader("host")
        if host is not None and not self._is_known(host):
            text = f"this gateway is not known as {host[:100]}: allow that name with --host"
            return problem_response(421, FORBIDDEN, text)
        if method in READING:
            return None
        origin = request.getHeader("origin")
        if origin is not None and urlsplit(origin).netloc.lower() != (host or "").lower():
            return problem_response(403, FORBIDDEN, f"cross-origin request from {origin[:100]} refused")
        kind = request.getHeader("content-type")
        name, wanted = ("plain bytes", BINARY) if upload else ("JSON", JSON)
        if kind is not None and kind.partition(";")[0].strip().lower() != wanted:
            return problem_response(415, "bad-request", f"the body must be {name}: set Content-Type: {wanted}")
        return None

    def _is_known(self, host: str) -> bool:
        name = (urlsplit(f"//{host}").hostname or "") if "@" not in host else ""
        try:
            ip_address(name)
        except ValueError:
            return name != "" and ("." not in name or name in self._hosts)
        return True


def lacking(needed: Permission, granted: frozenset[Permission], account: str = "") -> Response | None:
    """Return a 401 or 403 response if the `needed` permission is not granted, or else None."""
    if needed in granted:
        return None
    if account:
        return problem_response(403, FORBIDDEN, refusal_of(account, needed))
    if granted == NOTHING:
        text = "authenticate with a token (Authorization: Bearer TOKEN) or a certificate"
        return problem_response(401, FORBIDDEN, text, {"WWW-Authenticate": "Bearer"})
    return problem_response(403, FORBIDDEN, f"that needs the permission {needed}")
