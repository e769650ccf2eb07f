"""The verbs for runs while they are under way: streams, published values, requests, `once` and upgrades.

Values in streams, publications, replies and records of `once` are JSON, so that a text and a number stay apart.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from msgspec import Meta, Struct
from msgspec.structs import force_setattr

from dida.base.permissions import Permission
from dida.protocols.wire.durable import Signal
from dida.protocols.wire.messages import FIRST, Counter, Epoch, Name, Request
from dida.protocols.wire.options import ClientId

MAX_VALUE = 64 * 1024
"""The most bytes of an emitted item, a published value or a reply."""
MAX_ONCE = 256 * 1024
"""The most bytes of a result that `once` records."""
BEGUN = "\nbegun"
"""The record which says that a step has begun that must not begin twice. No user can give that name to `once`."""
DECISION, DELIVERED = "\ndecision", "\ndelivered"
"""The records which say how a step ends, and that this ending has had its effects. They need format 5."""
IGNORED = "ignored "
"""Begins the decision of a step that succeeds only because it has dropped its task."""
IN_DOUBT, COMMITTED, ROLLED_BACK = "\nin doubt", "\ncommitted", "\nrolled back"
"""What an attempt at an SQL step says about the step's transaction (`dida.functions.fences`). They need format 5."""
UNSETTLED = "cannot tell yet whether its SQL has committed"
"""The beginning of the error of a step that waits for its database."""
MAX_UNSTORED = 4 * 2**20
"""The most bytes that a step or a flow may have emitted and not stored yet. Older items then become a gap."""
ITEM_BYTES = 32
"""What each item counts towards the limits, besides its value."""
NEEDS_UPGRADE = "{0} needs a newer release on every scheduler: upgrade them"
HAS_OLDER_SCHEDULER = "has_older_scheduler"
"""The member of the error with that text from a leader that has been asked for a live feature, such as `upgrade`."""
NEEDS_FORMAT = "needs a newer release on every scheduler and worker: upgrade them"
LEDGER_FORMAT = 7
"""The newest format of the ledger that this release knows. From release 0.2 on, release 0.N has format N."""
TASKS_FORMAT = 4
"""The format that postponed steps and a framework's tasks need."""
DECISIONS_FORMAT = 5
SHARING_FORMAT = 6
"""The format that fair queues, the rates of keys and operators, and reserved workers need of every scheduler."""
NO_ROOM = {"full": True}
"""The members of a leader's `unavailable` if it lacks room for a record. Unlike an outage, that fails a step."""
PACKS_FORMAT = 7
"""The format in which ended runs, results and keys are compressed. It asks nothing of workers."""
WORKERS_FORMAT = 6
"""The newest format that asks anything of workers."""
SENSITIVE_FORMAT = 6
"""Nodes of an earlier format do not hide sensitive arguments and results."""
NEEDS_DURABLE = "{0} needs a durable run: start it with durable=True or --durable, or call it from a flow"
OTHER_ARGUMENTS = (
    "ctx.once({0!r}, …) got the result that an earlier attempt recorded for other arguments:"
    ' use a name that identifies the call, such as f"charge-{{customer}}"'
)
PARENT_STAYS = "the flow that has called it stays on older code"

Wait = Annotated[float, Meta(ge=0, le=3600)]
Kind = Literal["item", "superseded", "gap"]


class Items(Struct, frozen=True, omit_defaults=True, gc=False):
    """Consecutive items of a stream, of which the first has `offset`. A notice has one offset and no values."""

    offset: int
    kind: Kind = "item"
    values: list[str] = []
    step: str = ""
    """The run whose step or flow has emitted them."""
    operator: str = ""
    superseded: list[tuple[int, int]] = []
    """Of such a notice: the first and last offset of each range of items that no longer count."""
    missing: int = 0
    """Of a gap: the number of items that were dropped."""


class ReadStream(Request, frozen=True):
    usage: ClassVar[str] = "stream RUN"
    about: ClassVar[str] = "the items that a run has emitted: ok {items, ended}; {after: OFFSET, wait: seconds}"
    permission: ClassVar[Permission] = Permission.VIEWER
    run: Name
    after: Counter = 0
    wait: Wait = 0.0
    """Seconds to wait if there is no item after that offset yet."""

    def __post_init__(self) -> None:
        force_setattr(self, "deadline", max(self.deadline, self.wait + 0.5))


class ReadPublished(Request, frozen=True):
    usage: ClassVar[str] = "published RUN [NAME]"
    about: ClassVar[str] = "the values that a flow has published, or one of them: ok {values: {NAME: JSON}, omitted}"
    permission: ClassVar[Permission] = Permission.VIEWER
    run: Name
    name: Name | None = None


class AskFlow(Signal, frozen=True):
    usage: ClassVar[str] = "ask RUN NAME VALUE"
    about: ClassVar[str] = "send a request to a flow: ok JSON is its reply; {id, wait: seconds}"
    wait: Wait = 9.0
    """Seconds to wait for the reply. After `timed-out`, send the same id again to go on waiting."""

    def __post_init__(self) -> None:
        force_setattr(self, "deadline", max(self.deadline, self.wait + 0.5))


class ListOutdated(Request, frozen=True):
    usage: ClassVar[str] = "outdated [RUN]"
    about: ClassVar[str] = "the open flows that upgrade could move, in all or under RUN: ok {runs, next}; {from}"
    permission: ClassVar[Permission] = Permission.VIEWER
    run: Name | None = None
    from_: Counter = 0


class Upgrade(Request, frozen=True):
    usage: ClassVar[str] = "upgrade RUN"
    about: ClassVar[str] = "move an open flow to the current code: ok {upgraded, reason}; {dry_run}"
    permission: ClassVar[Permission] = Permission.ADMIN
    strict: ClassVar[bool] = True
    run: Name
    dry_run: bool = False


class FromAttempt(Request, frozen=True, kw_only=True):
    """A request of one attempt at a step of a durable run. The reply is `no` if a later attempt has taken over."""

    permission: ClassVar[Permission] = Permission.NODE
    run: Name
    """The id of the step's execution."""
    epoch: Epoch = FIRST
    attempt: Counter = 1


class Emit(FromAttempt, frozen=True, kw_only=True):
    usage: ClassVar[str] = "emit"
    about: ClassVar[str] = "from a worker: add to a run's stream; {run, epoch, attempt, first, values, once}"
    first: Counter = 0
    """The number of the first value among those of the attempt."""
    values: list[str] = []
    once: tuple[ClientId, ...] = ()
    """The calls of `once` inside which they were emitted."""


class Once(FromAttempt, frozen=True, kw_only=True):
    usage: ClassVar[str] = "once"
    about: ClassVar[str] = "from a worker: ok {value} of the first record; {run, epoch, attempt, name, value, failed}"
    name: ClientId = ""
    value: str | None = None
    """None only asks for the record."""
    failed: bool = False
    """True if the function has raised, so that the items which it has emitted no longer count."""
    arguments: ClientId = ""
    """A digest of the function's arguments. It is empty if the worker is too old to send one."""


AboutLiveRun = ReadStream | ReadPublished | AskFlow | Upgrade
LIVE = (ReadStream, ReadPublished, AskFlow, ListOutdated, Upgrade)
