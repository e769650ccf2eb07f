"""The requests that show and administer outboxes: SQL tables whose rows a relay process submits as runs.

Only relays can reach a database. Each reports to the leader once a second, and finds its commands in the reply.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Literal

from msgspec import Meta, Struct

from dida.base.permissions import Permission
from dida.protocols.wire.messages import Name, Request

MAX_ROWS = 20
"""The maximum number of unsent rows that a report lists."""
MAX_TEXT = 500

Text = Annotated[str, Meta(max_length=MAX_TEXT)]
Action = Literal["drop", "resend", "adopt-send", "adopt-discard"]


class UnsentRow(Struct, frozen=True):
    """A row that is waiting to be sent. Its `age` is in seconds."""

    run: Text
    age: float
    attempts: int
    error: Text


class Backlog(Struct, frozen=True):
    """What a relay has found in its outbox. `rows` has the refused rows first, and then the oldest."""

    owner: Text = ""
    unsent: int = 0
    refused: int = 0
    oldest_wait: float = 0.0
    rows: Annotated[tuple[UnsentRow, ...], Meta(max_length=MAX_ROWS)] = ()


class Command(Struct, frozen=True):
    """A change that the leader asks a relay to make. Repeating one does no harm."""

    action: Action | Literal["erase"]
    runs: tuple[str, ...] = ()
    since: float = 0.0


class CommandResult(Struct, frozen=True):
    """The number of rows that a command has affected, or why it has failed."""

    rows: int = 0
    adopted: bool = False
    refusal: Text = ""
    failure: Text = ""


class Instructions(Struct, frozen=True):
    """The leader's reply to a relay's report, with the `commands` for the relay to carry out.

    `system` is the name of this DIDA system, which the outbox must have recorded as its owner. It is empty during an
    upgrade.
    """

    system: str = ""
    commands: dict[str, Command] = {}


class ReportOutbox(Request, frozen=True):
    usage: ClassVar[str] = "report-outbox DATABASE RELAY"
    about: ClassVar[str] = "from a relay: the state of its outbox; the reply has the {system} and {commands}"
    permission: ClassVar[Permission] = Permission.NODE
    database: Name
    relay: Name
    backlog: Backlog | None = None
    """The outbox's unsent rows, or None if the relay cannot read the database."""
    problem: Text = ""
    results: Annotated[dict[Name, CommandResult], Meta(max_length=100)] = {}
    token: Text = ""
    """A random text that is stored in the database, and identifies it. It is empty until the relay has read it."""
    location: Text = ""
    """A digest of the database's address."""


class ListOutboxes(Request, frozen=True):
    usage: ClassVar[str] = "outboxes"
    about: ClassVar[str] = "the owner, backlog and errors of each SQL outbox"
    permission: ClassVar[Permission] = Permission.VIEWER


class ChangeOutbox(Request, frozen=True):
    usage: ClassVar[str] = "outbox ACTION"
    about: ClassVar[str] = "drop the unsent row of a {run}, resend the rows sent {since}, adopt-send or adopt-discard"
    permission: ClassVar[Permission] = Permission.ADMIN
    strict: ClassVar[bool] = True
    action: Action
    run: Name | None = None
    since: float | None = None

    def __post_init__(self) -> None:
        if (self.run is not None) != (self.action == "drop"):
            raise ValueError("give run with the action drop, and with no other")
        if (self.since is not None) != (self.action == "resend"):
            raise ValueError("give since with the action resend, and with no other")


OUTBOX = (ReportOutbox, ListOutboxes, ChangeOutbox)
