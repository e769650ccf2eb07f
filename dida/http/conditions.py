"""Conditional requests: `If-Match` and `If-None-Match` (RFC 9110, section 13)."""

from __future__ import annotations

import re
from collections.abc import Mapping

from dida.errors import BadRequest
from dida.http.exchange import Response, Route, problem_response

IF_MATCH, IF_NONE_MATCH = "If-Match", "If-None-Match"
_TAG = r'(?:W/)?"[^\x00-\x20"\x7f]*"'
HEADERS = dict.fromkeys((IF_MATCH, IF_NONE_MATCH), rf"^(\*|{_TAG}(, ?{_TAG})*)$")


def tags(headers: Mapping[str, str], name: str) -> list[str] | None:
    """Return a header's entity tags, or `["*"]`; None if it is absent. A bare version counts as its tag."""
    if (text := headers.get(name.lower())) is None:
        return None
    if text == "*":
        return [text]
    if re.fullmatch(r"[0-9]+\.[0-9]+", text):
        return [f'"{text}"']
    if not re.fullmatch(rf"[ \t,]*+(?:{_TAG}[ \t]*+(?:,[ \t,]*+|$))++", text):
        raise BadRequest(f'invalid {name}: expected * or ETags in double quotes, such as "4.1", "5.2"')
    return re.findall(_TAG, text)


def failed(headers: Mapping[str, str], etag: str | None) -> str | None:
    """Return the first header whose condition is false. `etag` is None if the resource does not exist."""
    wanted, unwanted = tags(headers, IF_MATCH), tags(headers, IF_NONE_MATCH)
    current = set() if etag is None else {etag, "*"}
    if wanted is not None and current.isdisjoint(wanted):
        return IF_MATCH
    return IF_NONE_MATCH if any(tag.removeprefix("W/") in current for tag in unwanted or ()) else None


def conditional(headers: Mapping[str, str], response: Response) -> Response:
    """Apply a GET's or HEAD's conditional headers to its response: return it unchanged, or a 304 or 412."""
    header = failed(headers, response.headers.get("ETag", "")) if response.status == 200 else None
    if header is None:
        return response
    kept = {name: value for name, value in response.headers.items() if name in ("ETag", "Cache-Control")}
    if header == IF_NONE_MATCH:
        return Response(304, None, kept)
    return problem_response(412, "no", "If-Match does not name the current version", kept)


def unsupported(route: Route, headers: Mapping[str, str]) -> Response | None:
    """Return a 412 response if a write has ETags in `If-Match` but its route supports none, or else None."""
    if route.method == "GET" or IF_MATCH in route.headers or tags(headers, IF_MATCH) in (None, ["*"]):
        return None
    return problem_response(412, "no", f"{route.template} has no ETag: leave out If-Match")
