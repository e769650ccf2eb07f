"""What a replica has that others may lack, and what it discards when they go on without it."""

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
    """Updates that this process has discarded, at most."""
    discarded_at: float = -inf
    """When this node last discarded any, which may have been before its restart."""
    backup: str = ""
    """The file in which the owner has saved the state that was discarded then, if it has saved all of it."""
    backups: int = 0
    """How many such files it has saved since the report began."""
    alone: int = 0
    """Updates in the view in force that replicas removed for their silence may lack."""
    _silent: set[int] = Factory(set)
    """Replicas that were removed for their silence and are not back: they may be alive, in another view."""

    def enter(
        self, view: View, base: Timestamp, old_base: Timestamp | None, confirmed: Mapping[int, Timestamp]
    ) -> None:
        """A view begins with `base`; the one before began with `old_base` (None: there was none).

        `confirmed`: replica removed for its silence to what it has confirmed.
        """
        if not self._silent:
            self.alone = max((beyond(base, has) for has in confirmed.values()), default=0)
        elif old_base is not None:
            self.alone += beyond(base, old_base)
        self._silent |= confirmed.keys()
        self._silent -= {m.replica for m in view.members}

    def lacking_elsewhere(self, is_view_complete: bool) -> int:
        """Return `alone`, or 0 once all removed replicas are known to have entered the view again."""
        return self.alone if self._silent or not is_view_complete else 0

    def discard(self, updates: int, now: float) -> None:
        """This replica forgets its state, with so many updates that nobody else may have."""
        self.alone = 0
        self._silent.clear()
        self.discarded += updates
        if updates:
            self.backups = self.backups if self.is_recent(now) else 0
            self.discarded_at = now
            self.backup = ""

    def on_saved(self, file: str, now: float) -> None:
        """Note a backup of a discarded state. It is reported for the whole time, even if it has succeeded late."""
        self.backup = file
        self.backups += 1
        self.discarded_at = now

    def is_recent(self, now: float) -> bool:
        """Return True while the last discarded updates are reported."""
        return now < self.discarded_at + REPORTED_SECONDS

    def report(self, has_disk: bool, now: float) -> dict[str, list[str]]:
        """Return the member of the node's status that makes the system `degraded`, if any."""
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
        if earlier := self.backups - bool(self.backup):
            remedy += f", and its log names {earlier} earlier backup{'s' * (earlier > 1)}"
        what = "updates were discarded, so acknowledged tasks or records may be lost"
        return {"problems": [f"{what}: {remedy}; this report ends in {minutes} min"]}
