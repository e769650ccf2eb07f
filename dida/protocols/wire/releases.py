"""Decides from a node's reply to `status` whether its release is too old to work beside this one.

Such a node would silently misread its work. `dida.protocols.access.release_check` asks for that reply.
"""

from __future__ import annotations

import re
from typing import ClassVar

from dida.errors import DidaError
from dida.protocols.wire.messages import Ok, Reply, SchedulerAt

OLDEST_RELEASE = "0.14.0"
"""The oldest release whose nodes may register or join."""
UNNAMED_RELEASE = "0.3.0 or earlier"
"""The releases whose status has a `pid`, but no `release`."""
TOO_OLD = (
    "{node} runs DIDA {release} and is refused, since a rolling upgrade needs {oldest} or later:"
    " stop all machines, upgrade them, then start them again"
)


class Announcement(SchedulerAt, frozen=True):
    """`scheduler` on a storage node, which refuses the whole connection if that scheduler's release is too old."""

    of_connection: ClassVar[bool] = True


def release_refusal(node: str, status: Reply | DidaError) -> str:
    """Return the line that refuses a node because of its release, or an empty string.

    `node` is what the line calls it. An error, or a reply that is no node's status, refuses nothing.
    """
    if not isinstance(status, Ok) or "pid" not in status.object:
        return ""

    numbers = _numbers(str(status.object.get("release", UNNAMED_RELEASE)))
    if not numbers or numbers >= _numbers(OLDEST_RELEASE):
        return ""
    release = ".".join(map(str, numbers)) if "release" in status.object else UNNAMED_RELEASE
    return TOO_OLD.format(node=node, release=release, oldest=OLDEST_RELEASE)


def _numbers(release: str) -> tuple[int, ...]:
    match = re.match(r"(\d{1,9})\.(\d{1,9})\.(\d{1,9})", release)
    return tuple(map(int, match.groups())) if match else ()
