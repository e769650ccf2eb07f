"""Call ids (idempotency keys), which make a call take effect only once, even if it is repeated or a copy arrives late.

Some requests, such as a run, a signal or a retry, have their id in the field `id`. Others, such as a cancellation, have
it in `once`, because a request with an empty `id` gets other error codes.
"""

from __future__ import annotations

import re
from typing import Annotated, ClassVar

from msgspec import Meta

from dida.protocols.wire.messages import Request

CallId = Annotated[str, Meta(max_length=220)]
"""A call's idempotency key, either generated or given by a user. It may be empty.

If the call needs several requests, `id_of_round` appends a space and a number for each after the first.
"""
REPLAYED = "replayed"
"""The field that marks a reply as a copy of the original reply to an earlier call with the same id."""

_GENERATED = re.compile(r"(gateway-)?[0-9a-f]{16}(-[0-9]+)?:[0-9]+( [0-9]+)?")


class RepeatableChange(Request, frozen=True, kw_only=True):
    """The base class of requests that change something and can carry their idempotency key in `once`.

    The conditional ones, such as `queue-if`, also have an `id` field, which takes precedence (`call_id_of`).
    """

    is_repeatable_change: ClassVar[bool] = True
    once: CallId = ""
    """The call's idempotency key. A repetition of the same request with it changes nothing, and gets the first reply.

    That holds while the scheduler remembers the reply. It does not remember a refusal if a user chose the key.
    """


def call_id_of(request: Request) -> str:
    """Return the id of the call that a request belongs to, or an empty string."""
    return getattr(request, "id", "") or getattr(request, "once", "")


def is_generated(id: str) -> bool:
    """Return True if an id has the form of those that clients and gateways make up, as opposed to a user's key."""
    return _GENERATED.fullmatch(id) is not None


def id_of_round(id: str, number: int) -> str:
    """Return the id for request `number` of a call that needs several, such as a deletion in pages.

    An empty id stays empty.
    """
    return f"{id} {number}" if id and number else id


def without_round(id: str) -> str:
    """Return the id of the whole call, given the id of one of its requests (`id_of_round`).

    This cuts the id at its first space.
    """
    return id.partition(" ")[0]
