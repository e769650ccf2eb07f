"""Failpoints: the named points at which a test can inject a fault, at every step of every verb between storage nodes.

`VERB.send`: about to be sent · `VERB.receive`: about to be processed · `VERB.reply`: processed, about to be answered ·
`VERB.answered`: the reply is about to be processed. A replica handles each event in one step, so nothing between these
points could be interrupted. At each point a node can be killed or paused, or the message can be dropped (its connection
breaks, or its reply never comes). At `VERB.send`, the message can also be duplicated.

A reply may have to wait, as for the disk. `crash-at` reaches `VERB.reply` after that wait, and `--failpoint` before it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, ClassVar

from msgspec import Meta

from dida.base.permissions import Permission
from dida.errors import UserError, shown
from dida.protocols.replication.messages import PEER
from dida.protocols.wire.messages import Request, Seconds, verb_of

STEPS = ("send", "receive", "reply", "answered")
ACTIONS = ("kill", "pause", "drop", "duplicate")


def name_of(kind: type[Request], step: str) -> str:
    """Return the name of the failpoint at one step of a verb."""
    return f"{verb_of(kind)}.{step}"


FAILPOINTS = tuple(name_of(kind, step) for kind in PEER for step in STEPS)
MAX_COUNT = 10**9


def check_name(name: str) -> str:
    """Return `name` if it is a valid failpoint, and otherwise raise UserError."""
    if name not in FAILPOINTS:
        raise UserError(
            f"unknown failpoint {shown(name)}: expected VERB.STEP, such as prepare.send; "
            f"the verbs are {', '.join(verb_of(kind) for kind in PEER)} (commit and lock travel in prepare); "
            f"the steps are {', '.join(STEPS)}"
        )
    return name


class CrashAt(Request, frozen=True, kw_only=True):
    """Asks a node to kill itself when it reaches a failpoint. The node replies `ok` only at that moment.

    The crash is armed only while this request is open.
    """

    usage: ClassVar[str] = "crash-at FAILPOINT [COUNT]"
    about: ClassVar[str] = "die at a failpoint, such as prepare.send, when it is reached for the COUNT-th time from now"
    permission: ClassVar[Permission] = Permission.ADMIN
    of_connection: ClassVar[bool] = True
    held: ClassVar[bool] = True
    strict: ClassVar[bool] = True
    failpoint: str
    count: Annotated[int, Meta(ge=1, le=MAX_COUNT)] = 1
    deadline: Seconds = 86_400.0


def parse(text: str) -> tuple[str, str, int]:
    """Parse `NAME=ACTION`, or `NAME=ACTION@N` to act on the N-th hit, into (name, action, N). Raises UserError."""
    name, _, rest = text.partition("=")
    action, _, times = rest.partition("@")
    check_name(name)
    if action not in ACTIONS or (times and not times.isdecimal()):
        raise UserError(f"invalid failpoint {text!r}: expected NAME=ACTION or NAME=ACTION@N with {', '.join(ACTIONS)}")
    return name, action, int(times or 1)


class Failpoints:
    """The armed failpoints of one process. Each fires once, on its N-th hit."""

    def __init__(self, armed: Iterable[tuple[str, str, int]] = ()) -> None:
        self._armed = {name: (action, times) for name, action, times in armed}

    def __bool__(self) -> bool:
        """Return True if any failpoint is still armed."""
        return bool(self._armed)

    def hit(self, name: str) -> str | None:
        """Count a hit of a failpoint, and return its action if it fires now, or else None."""
        if name not in self._armed:
            return None
        action, times = self._armed[name]
        if times > 1:
            self._armed[name] = (action, times - 1)
            return None
        del self._armed[name]
        return action
