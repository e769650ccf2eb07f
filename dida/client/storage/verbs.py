"""Validates an operator's storage calls, and encodes calls and results as JSON between its process and the worker."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from dida.base.records import Committed, Record
from dida.base.versions import Version
from dida.errors import BadRequest
from dida.functions.defaults import KeepDefaults
from dida.functions.live import AwaitChange, RecordOnce
from dida.functions.state import AnyDeleted
from dida.functions.transactions import Backoff, StepCommit
from dida.protocols.wire.grammar import MAX_LINE, quote, structure, unstructure
from dida.protocols.wire.messages import Commit, Create, Delete, Read, Replace, Request, UpdateIf, Write
from dida.protocols.wire.texts import plain, plain_version

VERBS: dict[type[Request], tuple[str, Any]] = {
    Read: ("read", Record),
    Write: ("write", Version),
    UpdateIf: ("update_if_value_is", Version | None),
    Replace: ("replace", Version | None),
    Create: ("create", Version | None),
    Delete: ("delete", Version | None),
    Commit: ("commit", Committed),
    StepCommit: ("step_commit", Committed),
    Backoff: ("backoff", float | None),
    AnyDeleted: ("any_deleted", bool),
    KeepDefaults: ("keep_defaults", str),
    RecordOnce: ("once", str | None),
    AwaitChange: ("await_change", None),
}
"""The method name and result type for each class of storage request that an operator can make."""
CALLS = {name: kind for kind, (name, _) in VERBS.items()}


def arguments_of(
    request: Request, max_line: int = MAX_LINE, texts: Callable[..., tuple[str, ...]] = plain
) -> tuple[Any, ...]:
    """Return a request's validated arguments in field order. Raises bad-request or line-too-long."""
    if type(request) is Read or type(request) is Delete:
        return *texts(request.key, max_line=max_line), plain_version(request.version)
    if type(request) is Write:
        words = texts(request.key, request.value, max_line=max_line)
        return words if request.concern == 1 else (*words, request.concern)
    if type(request) is UpdateIf:
        return texts(request.key, request.old, request.new, max_line=max_line)
    if type(request) is Create:
        return texts(request.key, request.value, max_line=max_line)
    if type(request) is Replace:
        if plain_version(request.version) is None:
            raise BadRequest("a version must be a Version, not NoneType: use Version.parse")
        key, new = texts(request.key, request.new, max_line=max_line)
        return key, request.version, new
    if isinstance(request, Commit):
        values = [value for value in request.writes.values() if value is not None]
        if isinstance(request, StepCommit):
            values.append(quote(request.output + request.shape))  # in the journal they are quoted twice
        plain(*request.checks, *request.writes, *values, max_line=max_line)
        checks = {str.__str__(key): plain_version(version) for key, version in request.checks.items()}
        writes = {str.__str__(key): value and str.__str__(value) for key, value in request.writes.items()}
        if isinstance(request, StepCommit):
            return checks, writes, request.output, request.stop, request.shape
        return checks, writes
    if type(request) is Backoff:
        return (request.seconds,)
    if type(request) is AnyDeleted:
        return (request.references,)
    if type(request) is KeepDefaults:
        return texts(request.text, max_line=max_line)
    if type(request) is RecordOnce:
        return request.name, request.value, request.failed, request.arguments
    if type(request) is AwaitChange:
        return ({str.__str__(key): version for key, version in request.versions.items()},)
    raise BadRequest(f"this storage does not support {type(request).__name__} requests")


def encode_call(request: Request, max_line: int = MAX_LINE) -> list[Any]:
    """Return a request as JSON data: the name of its method, and its arguments."""
    arguments = unstructure(arguments_of(request, max_line))
    return [VERBS[type(request)][0], arguments]


def decode_call(call: str, arguments: object) -> Request:
    """Return the request that `encode_call` has encoded. Raises bad-request."""
    if (kind := CALLS.get(call)) is None:
        raise BadRequest("unknown storage call")
    names: tuple[str, ...] = getattr(kind, "__match_args__", ())
    if not isinstance(arguments, list) or len(arguments) > len(names):
        raise BadRequest("wrong arguments")
    return structure(dict(zip(names, arguments, strict=False)), kind, "wrong arguments")


def encode_result(result: object) -> list[Any]:
    """Return the result of a call as JSON data."""
    return [result.value, str(result.version)] if isinstance(result, Record) else [unstructure(result)]


def decode_result(request: Request, answer: Sequence[Any]) -> Any:
    """Return the result of `request` from the JSON data that `encode_result` has produced."""
    if isinstance(request, Read):
        return Record(plain(request.key)[0], answer[0], Version.parse(answer[1]))
    return structure(answer[0], VERBS[type(request)][1])
