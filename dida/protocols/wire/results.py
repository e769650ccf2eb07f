"""The requests for results that a framework such as Celery stores under its own keys.

See `dida.scheduler.ledger.ended.results`.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from msgspec import Meta, Struct

from dida.base.permissions import Permission
from dida.protocols.wire.messages import Counter, Epoch, Name, Request, Seconds
from dida.protocols.wire.options import Delay

MAX_KEYS = 500
MAX_KEY = 500
SMALL_VALUE = 256
"""The length up to which a result counts as small.

Once the results of unfinished groups have used up their storage budget, only small ones are still accepted. They go
into a reserve.
"""
ResultKey = Annotated[str, Meta(max_length=MAX_KEY)]
MAX_CHARACTERS_WITH_OUTCOME = 8192
"""The most characters of a result that is sent along with its step's outcome."""
Finality = Literal["interim", "finished", "sealed"]
"""How final a result is.

Finished and sealed ones are evicted first. A sealed one can be deleted, but is not overwritten until it expires.
"""


class AttemptId(Struct, frozen=True, gc=False):
    """Identifies one attempt at a step of a durable run."""

    execution: Name
    epoch: Epoch
    number: Counter


class PutResult(Request, frozen=True):
    usage: ClassVar[str] = "put-result KEY"
    about: ClassVar[str] = "store {value} for {ttl} seconds, or delete it: ok {weight} of its {group}"
    permission: ClassVar[Permission] = Permission.RUNNER
    key: ResultKey
    value: str | None = None
    ttl: Delay = 0.0
    """The seconds after which the result expires, or 0 for never.

    It may be evicted earlier if its space is needed. The results of an open group expire together with the last of
    them.
    """
    finality: Finality = "finished"
    group: ResultKey = ""
    weight: Annotated[int, Meta(ge=-(2**40), le=2**40)] = 0
    attempt: AttemptId | None = None
    """The attempt that sends the result. If a later attempt has replaced it, the result is not stored.

    This needs ledger format 5.
    """
    sensitive: bool = False
    """True if clients with only the `viewer` permission must not read the result."""


class GetResults(Request, frozen=True):
    usage: ClassVar[str] = "get-results"
    about: ClassVar[str] = "results that differ from the revisions in {known}, within {wait}; or the parts of {group}"
    permission: ClassVar[Permission] = Permission.VIEWER
    known: Annotated[dict[ResultKey, int], Meta(max_length=MAX_KEYS)] = {}
    """For each key, the revision that the client has, or 0."""
    wait: Seconds = 0.0
    group: ResultKey = ""
    from_: ResultKey = ""
    """The key at which the listing of the group's results starts."""
