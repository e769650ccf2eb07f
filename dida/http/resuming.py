"""Keeps a browser's EventSource alive through an outage.

It connects again when a stream ends, but closes for good on any status other than 200
(https://html.spec.whatwg.org/multipage/server-sent-events.html#sse-processing-model).
"""

from __future__ import annotations

from collections.abc import Mapping

from dida.http.api import match
from dida.http.events import EVENT_STREAM
from dida.http.exchange import RETRY_AFTER, Response
from dida.protocols.wire.grammar import encode_object

TEMPORARY_STATUSES = (429, 503, 504)
"""The HTTP statuses of temporary errors."""


def resumable(method: str, path: str, headers: Mapping[str, str], response: Response) -> Response:
    """Replace a temporary error on an event-stream route with an empty stream, so that an EventSource reconnects.

    A client counts as an EventSource if it asks for `text/event-stream` or sends `Last-Event-ID`. Other clients get the
    response unchanged.
    """
    if EVENT_STREAM not in headers.get("accept", "").lower() and "last-event-id" not in headers:
        return response
    found = match(method, path, tuple(path[1:].split("/")))
    if isinstance(found, Response) or found[0].form != EVENT_STREAM:
        return response
    body = b": %b\nretry: %d\n\n" % (encode_object(response.fields), 1000 * RETRY_AFTER)
    return Response(200, body, {"Content-Type": EVENT_STREAM, "Cache-Control": "no-store"})
