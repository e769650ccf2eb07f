"""Generates the OpenAPI 3.1 description of the HTTP API from the routes and their classes."""

from __future__ import annotations

import re
from functools import cache, reduce
from operator import or_
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

import msgspec

from dida import __version__
from dida.base.versions import Version
from dida.http.api import ROUTES
from dida.http.exchange import BINARY, JSON, PROBLEM, Route
from dida.http.responses import DESCRIPTIONS, RESPONSES, Problem

ERRORS = {
    400: "invalid request; see `detail`",
    401: "a token or certificate is required",
    403: "permission denied, or a cross-origin request",
    404: "not found",
    405: "method not allowed",
    409: "unknown outcome or lost update: retry with `id` as the Idempotency-Key",
    412: "`If-Match` failed",
    413: "the body is longer than 1 MiB, or than 256 MiB for a new run",
    415: "the body is not JSON",
    421: "unknown host name",
    429: "too many requests: retry later",
    503: "unavailable: retry later",
    504: "a node did not reply in time",
}
"""Statuses that any route may answer with a problem document."""
_BYTES = {"content": {BINARY: {"schema": {"type": "string", "format": "binary"}}}}


def _hook(kind: type) -> dict[str, Any]:
    if kind is Version:
        return {"type": "string", "pattern": r"^[1-9][0-9]{0,15}\.[0-9]{1,10}$", "examples": ["4.1"]}
    raise NotImplementedError(kind)


@cache
def _modelled(kind: Any) -> Any:
    """Return a type with each class of `dida.http.responses` in it replaced by a Struct, which msgspec can describe."""
    kind = DESCRIPTIONS.get(kind, kind)
    origin = get_origin(kind)
    if origin is tuple and get_args(kind)[-1] is ...:
        return _modelled(list[get_args(kind)[0]])  # type: ignore[misc]
    if origin in (Union, UnionType):
        return reduce(or_, map(_modelled, get_args(kind)))
    if origin in (list, dict):
        return origin[tuple(map(_modelled, get_args(kind)))]
    if origin or kind is Version or issubclass(kind, msgspec.Struct) or not (hints := get_type_hints(kind)):
        return kind
    fields = [
        (name, _modelled(hint), msgspec.UNSET if NoneType in get_args(hint) else msgspec.NODEFAULT)
        for name, hint in hints.items()
    ]
    return msgspec.defstruct(kind.__name__, fields, kw_only=True, namespace={"__doc__": kind.__doc__})


def _content(form: str, kind: Any, schemas: dict[str, Any]) -> dict[str, Any]:
    """Return the OpenAPI `content` object for a body type, and add the schemas that it uses to `schemas`."""
    (schema,), used = msgspec.json.schema_components(
        [_modelled(kind)], schema_hook=_hook, ref_template="#/components/schemas/{name}"
    )
    schemas.update(used)
    return {"content": {form: {"schema": schema}}}


@cache
def document() -> dict[str, Any]:
    """Return the OpenAPI document for all routes."""
    schemas: dict[str, Any] = {}
    paths: dict[str, Any] = {}
    for route in ROUTES:
        paths.setdefault(route.template, {})[route.method.lower()] = _operation(route, schemas)
    # Exactly one of the two. Client generators would take `oneOf` for a union of untyped values.
    schemas["NewRun"] |= {
        "if": {"required": ["operators"]},
        "then": {"not": {"required": ["application"]}},
        "else": {"required": ["application"]},
    }
    about = "From `dida token new`. Not needed with a client certificate, or on a system without TLS."
    return {
        "openapi": "3.1.0",
        "info": {"title": "DIDA", "version": __version__, "description": "Chains of operators over replicated state."},
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": {"bearerAuth": {"type": "http", "scheme": "bearer", "description": about}},
        },
        "security": [{"bearerAuth": []}, {}],
    }


def _operation(route: Route, schemas: dict[str, Any]) -> dict[str, Any]:
    parameters: list[dict[str, Any]] = []
    for name in re.findall(r"{(\w+)}", route.template):
        schema = {"type": "string", "minLength": 1, **({"maxLength": 200} if name == "run" else {})}
        parameters.append({"name": name, "in": "path", "required": True, "schema": schema})
    if route.query is not None:
        fields = msgspec.json.schema_components([route.query], schema_hook=_hook)[1][route.query.__name__]
        for field, schema in fields["properties"].items():
            parameters.append({"name": field, "in": "query", "schema": schema})
    for header, pattern in route.headers.items():
        parameters.append({"name": header, "in": "header", "schema": {"type": "string", "pattern": pattern}})
    parameters.append({"name": "Dida-After", "in": "header", "schema": {"type": "string"}})

    problem = _content(PROBLEM, Problem, schemas)
    success = RESPONSES[f"{route.method} {route.path}"] if route.form == JSON else str
    responses = {}
    for status, text in sorted({**ERRORS, **route.statuses}.items()):
        body = problem if status >= 400 else {}
        if status < 300 and route.form == BINARY:
            body = _BYTES
        elif status < 204:
            body = _content(route.form, success[status] if isinstance(success, dict) else success, schemas)
        responses[str(status)] = {"description": text, **body}

    operation: dict[str, Any] = {
        "summary": route.about,
        "operationId": re.sub(r"\W+", "-", f"{route.method.lower()}{route.template}").strip("-"),
        "parameters": parameters,
        "responses": responses,
    }
    if route.upload:
        operation["requestBody"] = {"required": True, **_BYTES}
    elif route.body is not None:
        operation["requestBody"] = {"required": not route.optional_body, **_content(JSON, route.body, schemas)}
    elif route.open:  # a relayed line needs the permission of its verb
        operation["security"] = []
    return operation
