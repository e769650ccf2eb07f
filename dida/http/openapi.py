"""The description of the HTTP interface for programs (OpenAPI 3.1): made of the routes and their classes."""

from __future__ import annotations

import re
from functools import cache
from typing import Any

import msgspec

from dida import __version__
from dida.http.api import ROUTES
from dida.http.exchange import JSON, PROBLEM, Route
from dida.versions import Version

ERRORS = {
    400: "invalid request; see `detail`",
    401: "a token or certificate is required",
    403: "permission denied, or a cross-origin request",
    404: "not found",
    405: "method not allowed",
    409: "unknown outcome or lost update: retry with the same key",
    413: "the body is longer than 1 MiB",
    415: "the body is not JSON",
    421: "unknown host name",
    429: "too many requests: retry later",
    503: "unavailable: retry later",
}
"""Statuses that any route may answer with a problem document."""


def _hook(kind: type) -> dict[str, Any]:
    if kind is Version:
        return {"type": "string", "pattern": r"^[1-9][0-9]{0,14}\.[0-9]{1,9}$", "examples": ["4.1"]}
    raise NotImplementedError(kind)


@cache
def document() -> dict[str, Any]:
    """Return the whole description."""
    bodies = [route.body for route in ROUTES if route.body is not None]
    _, schemas = msgspec.json.schema_components(bodies, schema_hook=_hook, ref_template="#/components/schemas/{name}")
    schemas["NewRun"]["oneOf"] = [{"required": ["operators"]}, {"required": ["application"]}]
    schemas["Problem"] = {
        "type": "object",
        "required": ["status", "code", "detail"],
        "properties": {"status": {"type": "integer"}, "code": {"type": "string"}, "detail": {"type": "string"}},
    }
    paths: dict[str, Any] = {}
    for route in (each for each in ROUTES if not each.endless):
        paths.setdefault(route.template, {})[route.method.lower()] = _operation(route)
    return {
        "openapi": "3.1.0",
        "info": {"title": "DIDA", "version": __version__, "description": "Chains of operators over replicated state."},
        "paths": paths,
        "components": {"schemas": schemas},
    }


def _operation(route: Route) -> dict[str, Any]:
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
    content = {PROBLEM: {"schema": {"$ref": "#/components/schemas/Problem"}}}
    responses: dict[str, Any] = {
        str(status): {"description": text, "content": content} for status, text in ERRORS.items()
    }
    shape = "string" if route.form != JSON else "array" if route.path == "/sd" else "object"
    success = {route.form: {"schema": {"type": shape}}}
    for status, text in route.statuses.items():
        form = {} if status == 204 else {"content": success if status < 300 else content}
        responses[str(status)] = {"description": text, **form}
    operation = {
        "summary": route.about,
        "operationId": re.sub(r"\W+", "-", f"{route.method.lower()}{route.template}").strip("-"),
        "parameters": parameters,
        "responses": responses,
    }
    if route.body is not None:
        schema = {"$ref": f"#/components/schemas/{route.body.__name__}"}
        operation["requestBody"] = {"required": not route.optional_body, "content": {JSON: {"schema": schema}}}
    return operation
