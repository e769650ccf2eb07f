"""Reports storage nodes that can reach each other but refuse to form one group, for example because their ids clash."""

from __future__ import annotations

from attrs import Factory, define

from dida.protocols.replication.views import Member, View
from dida.storage.replication.base.context import ReplicaContext

REPORTED_SECONDS = 5.0
"""Seconds for which a node's status shows that two nodes refuse to form a group, in `available` mode.

While the cause lasts, the refusal recurs every second, when the nodes probe each other.
"""
MAX_REPORTED = 10


@define
class Refusals:
    """The recent refusals between this node and others."""

    context: ReplicaContext
    _last_seen: dict[str, float] = Factory(dict)

    def report(self, text: str, now: float) -> None:
        """Log a refusal. In `available` mode, also show it in the status, since both sides may be serving."""
        self.context.note_once(text)
        if self.context.config.majority:
            return
        self._last_seen.pop(text, None)
        self._last_seen[text] = now
        if len(self._last_seen) > MAX_REPORTED:
            del self._last_seen[next(iter(self._last_seen))]

    def problems(self, now: float) -> list[str]:
        """Return the refusals that are still being repeated."""
        return sorted(text for text, seen in self._last_seen.items() if now - seen < REPORTED_SECONDS)


def name_clash(mine: View, other: View) -> str:
    """Return why the members of two groups that began apart could not be in one view, or "" if they could."""
    if mine.lineage == other.lineage:
        return ""
    for ours in mine.members:
        for theirs in other.members:
            if shared := _shared_name(ours, theirs):
                return f"{theirs.url} is in another group, and has the same {shared} as {ours.url}: change one of them"
    return ""


def _shared_name(one: Member, other: Member) -> str:
    if one.url == other.url:
        return ""
    if one.replica == other.replica:
        return "--replica"
    return "--id" if one.id == other.id else ""
