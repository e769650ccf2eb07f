"""The remote-control requests: commands that an application runs once on each worker, statistics and stacks.

The scheduler forwards them and stores nothing. Each worker remembers a command and its reply by the command's id, so a
request may be repeated, and a new leader can collect the replies.
"""

from __future__ import annotations

from typing import Annotated, ClassVar

from msgspec import Meta

from dida.base.permissions import Permission
from dida.protocols.wire.messages import Name, Request

MAX_JSON_CHARACTERS = 250_000
"""The most characters of a command's arguments, and of one worker's reply."""
MAX_WAIT = 1.0
"""The most seconds for which one request waits for replies. Its sender then asks again."""
STACK_TIMEOUT = 2.0
"""The seconds for which a worker waits for a runner process to report a task's stack."""

Json = Annotated[str, Meta(max_length=MAX_JSON_CHARACTERS)]
Wait = Annotated[float, Meta(ge=0, le=MAX_WAIT)]
WorkerIds = Annotated[tuple[Name, ...], Meta(max_length=1000)]


class Broadcast(Request, frozen=True):
    usage: ClassVar[str] = "broadcast ID NAME"
    about: ClassVar[str] = "start a command of the application on each of {workers}; {arguments}: JSON text"
    permission: ClassVar[Permission] = Permission.RUNNER
    id: Name
    name: Name
    arguments: Json = "{}"
    workers: WorkerIds = ()


class CollectReplies(Request, frozen=True):
    usage: ClassVar[str] = "replies COMMAND"
    about: ClassVar[str] = "the replies of {workers} to the broadcast with that id; {wait}: seconds for the first"
    permission: ClassVar[Permission] = Permission.RUNNER
    command: Name
    workers: WorkerIds = ()
    wait: Wait = 0.0


class WorkerStats(Request, frozen=True):
    usage: ClassVar[str] = "worker-stats"
    about: ClassVar[str] = "each worker's host, uptime and pool; {totals}: also its steps by operator"
    permission: ClassVar[Permission] = Permission.VIEWER
    totals: bool = False


class ReadStack(Request, frozen=True):
    """Asks for the stack of a running task.

    The `viewer` permission is enough. A stack reveals no more than a sensitive task's traceback shows to a viewer.
    """

    usage: ClassVar[str] = "stack RUN"
    about: ClassVar[str] = "where a running task is now: its frames, without values"
    permission: ClassVar[Permission] = Permission.VIEWER
    run: str


class StartCommand(Request, frozen=True):
    usage: ClassVar[str] = "command ID NAME"
    about: ClassVar[str] = "run a command of the application, or of the deployment {code}, once; {arguments}"
    permission: ClassVar[Permission] = Permission.NODE
    id: Name
    name: Name
    arguments: Json = "{}"
    code: str = ""


class AwaitCommand(Request, frozen=True):
    usage: ClassVar[str] = "command-reply ID"
    about: ClassVar[str] = "a command's reply, or no if it has none within {wait} seconds"
    permission: ClassVar[Permission] = Permission.NODE
    id: Name
    wait: Wait = 0.0


class OwnStats(Request, frozen=True):
    usage: ClassVar[str] = "own-stats"
    about: ClassVar[str] = "this worker's part of worker-stats; {totals}"
    permission: ClassVar[Permission] = Permission.NODE
    totals: bool = False


class OwnStack(Request, frozen=True):
    usage: ClassVar[str] = "own-stack RUN"
    about: ClassVar[str] = "this worker's part of stack"
    permission: ClassVar[Permission] = Permission.NODE
    run: str


REMOTE_CONTROL = (Broadcast, CollectReplies, WorkerStats, ReadStack)
"""The remote-control requests that clients send to a scheduler."""
WORKER_CONTROL = (StartCommand, AwaitCommand, OwnStats, OwnStack)
"""The remote-control requests that a scheduler sends to its workers."""
