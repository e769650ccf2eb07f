"""Counts the updates that only this replica may have, and reports those that it discards after a partition."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from math import ceil, inf

from attrs import Factory, define

from dida.base.timestamps import Timestamp
from dida.protocols.replication.views import View

REPORTED_SECONDS = 3600.0
"""For how long discarded updates make the status `degraded`."""


def beyond(have: Timestamp, known: Timestamp) -> int:
    """Return how many updates of `have` are not in `known`."""
    return sum(max(0, count - known.get(stream, 0)) for stream, count in have.items())


@define
class Losses:
    """The updates of one replica that are lost if another side of a partition prevails."""

    discarded: int = 0
    """An upper bound on the number of updates that this process has discarded."""
    discarded_at: float = -inf
    """When this node last discarded updates or saved their backup, which may have been before its restart."""
    backup: str = ""
    """The path of the backup of the state that was discarded last, or empty if there is no complete one."""
    backups: int = 0
    """The number of backups that this process has saved since it began to report discarded updates."""
    alone: int = 0
    """The number of updates that removed replicas may lack.

    Only replicas that were removed as unresponsive count, and only updates from before the current view.
    """
    _silent: set[int] = Factory(set)
    """The replicas that were removed as unresponsive and have not returned. They may be alive in another view."""

    def enter(
        self, view: View, base: Timestamp, old_base: Timestamp | None, confirmed: Mapping[int, Timestamp]
    ) -> None:
        """Recount the updates that removed replicas may lack. Call this on entering a new membership `view`.

        `base` is the vector timestamp at which the view begins. `old_base` is the same for the previous view, if any.
        For each replica that was removed as unresponsive, `confirmed` has the updates that it had acknowledged.
        """
        if not self._silent:
            self.alone = max((beyond(base, has) for has in confirmed.values()), default=0)
        elif old_base is not None:
            self.alone += beyond(base, old_base)
        self._silent |= confirmed.keys()
        self._silent -= {m.replica for m in view.members}

    def lacking_elsewhere(self, is_view_complete: bool) -> int:
        """Return how many updates the removed replicas may lack, or 0 once all are known to be back.

        Only updates from before the current membership view count.
        """
        return self.alone if self._silent or not is_view_complete else 0

    def discard(self, updates: int, now: float) -> None:
        """Record that this replica drops its state, with `updates` updates that perhaps no other node has."""
        self.alone = 0
        self._silent.clear()
        self.discarded += updates
        if updates:
            self.backups = self.backups if self.is_recent(now) else 0
            self.discarded_at = now
            self.backup = ""

    def on_saved(self, file: str, now: float) -> None:
        """Record the backup of a discarded state. The reporting period restarts, in case the backup came late."""
        self.backup = file
        self.backups += 1
        self.discarded_at = now

    def is_recent(self, now: float) -> bool:
        """Return True if updates were discarded so recently that the node's status still reports it."""
        return now < self.discarded_at + REPORTED_SECONDS

    def report(self, has_disk: bool, now: float) -> dict[str, list[str]]:
        """Return the `problems` field for the node's status if updates were discarded recently, or else `{}`."""
        if not self.is_recent(now):
            return {}
        minutes = ceil((REPORTED_SECONDS - (now - self.discarded_at)) / 60)
        if self.backup:
            remedy = (
                f"the node's former records are in a backup (dida restore {shlex.quote(self.backup)} NEW_DIRECTORY)"
            )
        elif has_disk:
            remedy = "see the newest orphans file in the node's data directory, and send them again"
        else:
            remedy = "see the node's log"
        if (earlier := self.backups - bool(self.backup)) > 0:
            remedy += f", and its log names {earlier} earlier backup{'s' * (earlier > 1)}"
        what = "updates were discarded, so acknowledged tasks or records may be lost"
        return {"problems": [f"{what}: {remedy}; this report ends in {minutes} min"]}
