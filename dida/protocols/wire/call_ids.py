"""The ids that make a call change things only once, however often it is repeated or however late a copy arrives.

A run, a signal or a retry has its id in the member `id`. The other changes have it in `once`, because a request with an
empty `id` gets other error codes.
"""

from __future__ import annotations

import re
from typing import Annotated, ClassVar

from msgspec import Meta

from dida.protocols.wire.messages import Request

CallId = Annotated[str, Meta(max_length=220)]
"""A client's id or a user's idempotency key, perhaps followed by a space and the number of a round. It may be empty."""
REPLAYED = "replayed"
"""The member of a reply which says that it is the first reply to an earlier call with the same id."""

_GENERATED = re.compile(r"(gateway-)?[0-9a-f]{16}(-[0-9]+)?:[0-9]+( [0-9]+)?")


class RepeatableChange(Request, frozen=True, kw_only=True):
    """The base of the requests that change something, and have no `id`."""

    is_repeatable_change: ClassVar[bool] = True
    once: CallId = ""
    """Identifies the call, so that its repetitions and late copies change nothing, and get the first reply."""


def call_id_of(request: Request) -> str:
    """Return the id of the call that a request belongs to, or an empty string."""
    return getattr(request, "id", "") or getattr(request, "once", "")


def is_generated(id: str) -> bool:
    """Return True if an id has the form of those that clients and gateways make up, as opposed to a user's key."""
    return _GENERATED.fullmatch(id) is not None


def id_of_round(id: str, number: int) -> str:
    """Return the id of one request of a call that takes several, such as a page of a deletion. An empty id stays so."""
    return f"{id} {number}" if id and number else id


def without_round(id: str) -> str:
    """Return the id of the whole call, given that of one of its rounds."""
    return id.partition(" ")[0]
