"""Tells the operator which blobs a recovery cannot restore, and what refers to them."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from dida.errors import Damaged
from dida.storage.replication.state.replica_state import ReplicaState
from dida.supervisor.backup.repository import LostBlob
from dida.supervisor.backup.restoring import blob_users
from dida.supervisor.backup.summary import counted
from dida.supervisor.reporter import Reporter

MAX_SHOWN_REFERRERS = 20
"""The maximum number of records and runs that are named for one blob."""


class LostBlobs:
    """The blobs that a backup lists but cannot restore."""

    def __init__(self, blobs: Iterable[LostBlob]) -> None:
        self.by_name = {blob.name: blob for blob in blobs}
        self._users: defaultdict[str, set[str]] = defaultdict(set)

    def refuse(self) -> None:
        """Raise Damaged if any blob cannot be restored."""
        if self.by_name:
            first = next(iter(self.by_name.values()))
            raise Damaged(
                f"{first.reason}, so nothing was recovered: choose another backup with --at, or give"
                f" --skip-missing-blobs to do without {counted(len(self.by_name), 'blob')} (see dida backup verify)"
            )

    def find_users(self, state: ReplicaState) -> None:
        """Find the records and runs in a storage group that refer to the lost blobs, for `report`."""
        for digest, user in blob_users(state, self.by_name):
            self._users[digest].add(user)

    def report(self, names: Iterable[str], reporter: Reporter) -> None:
        """Tell the user about the named lost blobs, and what refers to each."""
        for name in sorted(names):
            blob = self.by_name[name]
            reporter.say(f"lost     blob {name} ({counted(blob.size, 'byte')}): {blob.reason}")
            users = sorted(self._users[name])
            if users:
                more = f" and {len(users) - MAX_SHOWN_REFERRERS:,} more" if len(users) > MAX_SHOWN_REFERRERS else ""
                reporter.say(f"         it is used by {', '.join(users[:MAX_SHOWN_REFERRERS])}{more}")
