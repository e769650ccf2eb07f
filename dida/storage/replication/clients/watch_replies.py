"""Builds the replies to a client that watches records for changes. The client's *position* is a vector timestamp of the
updates that it has been sent.

Invariant: **after each reply, the watcher has the newest version of every record among the updates of its position.** A
change is left out if the watcher has a newer version. A reply says so if it skips anything else, or lists the records
in place of their changes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from dida.base.timestamps import Timestamp
from dida.base.versions import Version
from dida.protocols.replication.keys import client_key, stored_key
from dida.protocols.wire.messages import WatchKey
from dida.storage.replication.base.streams import is_commit
from dida.storage.replication.records.changes import Change
from dida.storage.replication.records.store import PAGE, Store
from dida.storage.replication.state.replica_state import ReplicaState

MAX_REPLY_ITEMS = 1000
"""The most changes or records in one reply."""


class Told(NamedTuple):
    change: Change
    value: str | None


class Page(NamedTuple):
    """The changes for one reply, and the position after them."""

    told: list[Told]
    position: Timestamp
    has_skipped: bool


def position_of(state: ReplicaState, applied: Timestamp) -> Timestamp:
    """Return the position of a client that has been sent the updates in `applied`.

    If this replica has logged an update but not applied it yet, the position stops just before that update in its
    stream (one member's sequence of updates).
    """
    position = {**state.recent.ended, **applied}
    for stream, seq in state.held.records:
        if position.get(stream, 0) >= seq:
            position[stream] = seq - 1
    return position


def matching(request: WatchKey, changes: Iterable[Change]) -> list[Change]:
    """Return the changes that match a watch's key or prefix.

    If the client is still paging through the records, changes of keys that it has not reached yet are omitted.
    """
    key = stored_key(request.key)
    if not key.endswith("*"):
        return [change for change in changes if change.key == key]
    prefix = key[:-1]
    found = [change for change in changes if change.key.startswith(prefix)]
    return found if request.from_ is None else [each for each in found if client_key(each.key) < request.from_]


def page_of(store: Store, unseen: Sequence[Change], current: Timestamp) -> Page:
    """Return as many of the unseen changes as fit into a reply, up to the `current` position."""
    page = _page_up_to(store, unseen, current)
    room = PAGE
    for number, (change, value) in enumerate(page.told):
        if number == MAX_REPLY_ITEMS or room <= 0:
            return _page_up_to(store, unseen, _position_after(page, number))
        room -= 50 + len(change.key) + len(value or "")
    return page


def _page_up_to(store: Store, unseen: Sequence[Change], position: Timestamp) -> Page:
    """Return a page of the changes that the client has not seen, up to `position`.

    A change is omitted if the client already has a newer version, or if the store no longer has the change's version. A
    key's final deletion is reported even if its tombstone is gone.
    """
    unseen_versions = {(change.key, change.number, change.replica) for change in unseen}

    def newest_seen(key: str) -> Version | None:
        return next(
            (it.version for it in store.versions(key) if (key, it.number, it.replica) not in unseen_versions), None
        )

    def is_last_of_collected(change: Change) -> bool:
        """Return True for a deletion whose tombstone has been collected, and which nothing has followed."""
        if not change.is_deletion or store.newest(change.key) is not None:
            return False
        if not highest:
            for each in unseen:
                highest[each.key] = max(each.version, highest.get(each.key, each.version))
        return change.version == highest[change.key]

    highest: dict[str, Version] = {}
    told, has_skipped = [], False
    newest: dict[str, Version | None] = {}
    for change in unseen:
        if change.seq > position.get(change.stream, 0):
            continue
        if change.key not in newest:
            newest[change.key] = newest_seen(change.key)
        version, known = change.version, newest[change.key]
        if known is not None and version < known:
            has_skipped |= is_commit(change.stream)
        elif (entry := store.find(change.key, version)) is not None or is_last_of_collected(change):
            told.append(Told(change, entry.value if entry is not None else None))
            newest[change.key] = version
        else:
            has_skipped = True
    return Page(told, position, has_skipped)


def _position_after(page: Page, number: int) -> Timestamp:
    """Return the client's position after about the first `number` changes of a page.

    The position never falls between two changes of the same commit.
    """
    taken = Counter(change.stream for change, _ in page.told[:number])
    position = dict(page.position)
    for stream in {change.stream for change, _ in page.told[number:]}:
        seqs = sorted(change.seq for change, _ in page.told if change.stream == stream)
        position[stream] = seqs[taken[stream] - 1] if taken[stream] else seqs[0] - 1
    return position


def changes_in(page: Page) -> dict[str, Any]:
    """Return the reply fields for a page of changes."""
    rows = [[client_key(change.key), str(change.version), value] for change, value in page.told]
    return {"changes": rows, "after": page.position, **({"skipped": True} if page.has_skipped else {})}


def records_from(store: Store, request: WatchKey, start: str) -> dict[str, Any]:
    """Return the reply fields for one page of the watched records, starting at key `start`.

    Each record appears with its newest version.
    """
    following = None
    if request.key.endswith("*"):
        page, following = store.page(start, MAX_REPLY_ITEMS, request.key[:-1])
        rows: list[list[str | None]] = [[key, *versions[0]] for key, versions in page.items()]
    else:
        newest = store.newest(stored_key(request.key))
        rows = [[request.key, str(newest.version), newest.value]] if newest is not None else []

    if not request.paged:
        return {"changes": rows}
    return {"records": rows, **({"next": following} if following is not None else {})}
