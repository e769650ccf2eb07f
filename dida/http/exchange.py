"""What a route of the HTTP interface gets and returns: requests that are checked, responses, problem documents."""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import msgspec
from attrs import field, frozen
from msgspec import Struct

from dida.base import decoding
from dida.base.permissions import Permission
from dida.base.timestamps import Timestamp
from dida.client.requests.conversation import Call, Conversation
from dida.errors import STATUS, BadRequest, DidaError, Unconfirmed, plain
from dida.http.events import RunEvents, StreamEvents
from dida.http.transfers import Download
from dida.protocols.gate import Caller
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import Timestamp as WireTimestamp

PROBLEM = "application/problem+json"
JSON = "application/json"
BINARY = "application/octet-stream"
MAX_WAIT = 50.0
"""The longest time that a request waits for the end of a run or for a reply, in seconds."""
RETRY_AFTER = 1
"""Seconds after which a client may try again what was not possible."""

Applications = Callable[[str], tuple[str, ...]]
"""Returns the operators of an application by its name; UserError if there is none."""
T = TypeVar("T")


@frozen
class Response:
    """What a client gets."""

    status: int
    members: Any = None
    """The body: what is written as JSON, or bytes."""
    headers: dict[str, str] = field(factory=dict)
    events: RunEvents | StreamEvents | None = None
    """What the body goes on with."""
    live: bool = False
    """True if it goes on with all that changes."""
    download: Download | None = None
    """The body, if it is too long to be held."""


@frozen
class Exchange:
    """One request: what it has, checked, and the conversation that answers it."""

    talk: Conversation
    words: tuple[str, ...]
    """The parts of the path that are not the same each time."""
    headers: Mapping[str, str]
    """By lower-case names."""
    query: Any
    body: Any
    applications: Applications
    caller: Caller
    private: bool = False
    """True if it came with TLS or over loopback."""
    stored_input: str = ""
    """If the body was large, what stands for its `input`."""

    def prefers(self, preference: str) -> bool:
        """Return True if the `Prefer` header has a preference, such as `return=minimal`."""
        return preference in self.headers.get("prefer", "").lower()


@frozen
class Route:
    """A method and a path; `*` in the path is any one segment."""

    method: str
    path: str
    about: str
    answer: Callable[[Exchange], Call[Response]]
    query: type[Struct] | None = None
    body: type[Struct] | None = None
    statuses: Mapping[int, str] = field(factory=dict)
    """Those of success, and of special refusals, with what they mean."""
    headers: Mapping[str, str] = field(factory=dict)
    """Headers of the request that it understands, and the patterns of their values."""
    form: str = JSON
    """Of the response."""
    open: bool = False
    """True if everybody may ask."""
    admin: bool = False
    optional_body: bool = False
    """True if an empty body counts as `{}`."""
    bare_value: bool = False
    """True if a body `X` may stand for `{"value": X}`."""
    upload: bool = False
    """True if the body is any bytes. The route gets them as a temporary file, which it closes."""
    large_input: bool = False
    """True if the body's `input` may be a large value."""

    @property
    def template(self) -> str:
        """The path with a name in place of each star."""
        path = self.path.replace("runs/*", "runs/{run}").replace("records/*", "records/{key}")
        return path.replace("blobs/*", "blobs/{reference}").replace("*", "{name}")

    @property
    def permission(self) -> Permission:
        """Return what a client needs."""
        if self.admin:
            return Permission.ADMIN
        if self.open:
            return Permission.NONE
        return Permission.VIEWER if self.method == "GET" else Permission.RUNNER


def parsed(kind: type[T] | None, members: Any, what: str) -> T | None:
    """Return the parameters or the body of a request, checked; BadRequest if they are invalid."""
    if kind is None:
        if members:
            raise BadRequest(f"unexpected {what}: it has none")
        return None
    return grammar.structure(members, kind, f"invalid {what}", strict=what == "body")


def problem_response(
    status: int, code: str, text: str, headers: Mapping[str, str] | None = None, **members: Any
) -> Response:
    """Return a problem document (RFC 9457)."""
    again = {"Retry-After": str(RETRY_AFTER)} if status in (429, 503) else {}
    document = {"type": "about:blank", "status": status, "code": code, "detail": text, **members}
    return Response(status, document, {"Content-Type": PROBLEM, **again, **(headers or {})})


def response_to(problem: DidaError, key: str | None = None) -> Response:
    """Return the response that says an error, and the key to retry with."""
    status, _ = STATUS.get(problem.code, (500, 1))
    if key is not None:
        text = f"{problem.code}: {problem.words[0]}" if isinstance(problem, Unconfirmed) else plain(problem)
        return problem_response(status, problem.code, f"{text}: retry with Idempotency-Key: {key}", id=key)
    return problem_response(status, problem.code, plain(problem))


def prefix_of(headers: Mapping[str, str]) -> str:
    """Return the sub-path that a reverse proxy has removed, from `X-Forwarded-Prefix`."""
    prefix = headers.get("x-forwarded-prefix", "").rstrip("/")
    if not re.fullmatch(r"(/[\w.~%@+-]+)*", prefix, re.ASCII):
        raise BadRequest("invalid X-Forwarded-Prefix: expected a path, such as /dida")
    return prefix


def encode_after(after: Timestamp) -> str:
    """Return what a client has seen as the header `Dida-After` has it."""
    return base64.urlsafe_b64encode(msgspec.json.encode(after)).decode().rstrip("=")


def decode_after(text: str) -> Timestamp:
    """Return what `encode_after` has written; BadRequest if it is something else."""
    try:
        data = base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))
        return decoding.decode(data, type=WireTimestamp)
    except (ValueError, binascii.Error):
        raise BadRequest("invalid Dida-After: give the header of an earlier response") from None
