"""Holds the long-poll requests of clients that watch records for changes. `watch_replies` builds the replies."""

from __future__ import annotations

from collections.abc import Callable, Set
from math import inf
from typing import Any

from attrs import Factory, define
from msgspec.structs import replace

from dida import errors
from dida.base.timestamps import Timestamp, covers, merged
from dida.protocols.replication.keys import stored_key
from dida.protocols.wire.messages import Error, Ok, WatchKey
from dida.storage.replication.base.context import ReplicaContext
from dida.storage.replication.clients.watch_replies import changes_in, matching, page_of, position_of, records_from
from dida.storage.replication.records.changes import Change, Recent, lacks_old_streams
from dida.storage.replication.state.replica_state import ReplicaState

RELEASE_SECONDS = 1.0
"""How long a node may be unable to serve before it refuses its pending watches. Most view changes are shorter."""
CANNOT_SERVE = Error(errors.UNAVAILABLE, ("this node can't serve now: try again, or ask another one",))


@define(eq=False)
class _Watch:
    """One client's pending watch request. Its times are on the replica's clock."""

    token: Any
    request: WatchKey
    key: str
    """The watched key or prefix, escaped like the keys in the store."""
    position: Timestamp
    waits_until: float
    deadline: float
    is_current: bool = False
    """True if the client is up to date. If False, the watch waits for updates that this node has yet to apply."""


@define(eq=False)
class Watches:
    """One replica's pending watch requests.

    `split` is a function that checks a client's vector timestamp. It returns two timestamps: the updates that were
    lost, and the part that belongs to current members.
    """

    context: ReplicaContext
    state: Callable[[], ReplicaState]
    split: Callable[[Timestamp], tuple[Timestamp, Timestamp]]
    _waiting: dict[Any, _Watch] = Factory(dict)
    _recent: Recent | None = None
    _looked: int = 0
    """The number of changes in `_recent` that have been checked against the pending watches."""
    _position: Timestamp | None = None
    """The timestamp of the applied updates when `look` last checked for changes."""
    _view: str = ""
    _served_at: float = -inf

    def __len__(self) -> int:
        return len(self._waiting)

    def on_watch(self, token: Any, request: WatchKey, now: float, deadline: float) -> None:
        """Handle a watch request: reply once the client has unseen changes, or when its wait is over."""
        self.look(now)
        state = self.state()
        position = request.after if request.after is not None else position_of(state, state.reply_ts)
        waits_until = deadline if request.wait is None else min(deadline, now + request.wait)
        watch = _Watch(token, request, stored_key(request.key), position, waits_until, deadline)
        if request.after is None and not request.deadline:  # it asks where to begin
            self._answer(watch, {"changes": [], "after": position}, mark=0)
        else:
            self._waiting[token] = watch
            self._update(watch, position_of(state, state.value_ts), None)

    def look(self, now: float) -> None:
        """Check for new changes, and answer the watches that they match. Call this only while the node may serve."""
        self._served_at = now
        state = self.state()
        current = position_of(state, state.value_ts)
        is_continuous = state.recent is self._recent and state.recent.keeps(self._looked)
        is_same_view = self._view == self.context.view_name
        if is_continuous and is_same_view and current == self._position and state.recent.count == self._looked:
            return

        new = state.recent.beyond(self._looked) if is_continuous and self._waiting else []
        self._recent, self._looked, self._position = state.recent, state.recent.count, current
        self._view = self.context.view_name
        keys = {change.key for change in new}
        for watch in list(self._waiting.values()):
            if not (watch.is_current and is_continuous):
                self._update(watch, current, None)
            elif watch.key in keys or not is_same_view or (watch.key.endswith("*") and matching(watch.request, new)):
                self._update(watch, current, new)

    def _update(self, watch: _Watch, current: Timestamp, new: list[Change] | None) -> None:
        """Answer a watch if there are changes to report.

        If some changes can no longer be reported, the reply either lists the watched records or has the `skipped` flag.

        Pass `new` if the client has missed no earlier changes. Only the changes in `new` are then checked.
        """
        state, request, position = self.state(), watch.request, watch.position
        watch.is_current = False
        lost, alive = self.split(position)
        if lost:
            return self._list(watch, current)
        if not covers(current, alive):
            return None  # this node lags, and would go back
        if new is None:
            is_kept = state.recent.keeps_all_since(position, current)
            if not is_kept or lacks_old_streams(position, state.stream_ends.final_counts):
                return self._list(watch, current)

        unseen = matching(request, state.recent.since(position, current) if new is None else new)
        page = page_of(state.store, unseen, current)
        if page.has_skipped and not request.paged:
            return self._list(watch, current)
        if request.from_ is not None and page.position == current and self._can_list(request, current):
            return self._answer(watch, changes_in(page) | records_from(state.store, request, request.from_))
        if page.told or page.has_skipped:
            return self._answer(watch, changes_in(page))
        watch.is_current = request.from_ is None and all(it.seq <= current.get(it.stream, 0) for it in unseen)
        return None

    def _list(self, watch: _Watch, current: Timestamp) -> None:
        """Answer a watch by listing the watched records, because some of their changes cannot be reported.

        The reply has the first page and the `gap` flag. If the records cannot be listed yet, the watch keeps waiting.
        """
        if self._can_list(watch.request, current):
            records = records_from(self.state().store, watch.request, "")
            self._answer(watch, {"changes": [], "gap": True, "after": current, **records})

    def _can_list(self, request: WatchKey, current: Timestamp) -> bool:
        """Return True if the watched records can be listed now.

        The timestamp `current` must cover all their stored versions.
        """
        recent = self.state().recent
        ahead = matching(replace(request, from_=None), recent.since(current, current))
        return not ahead and recent.keeps_all_since(current, current)

    def _answer(self, watch: _Watch, fields: dict[str, Any], mark: int | None = None) -> None:
        self._waiting.pop(watch.token, None)
        self.context.answer(watch.token, Ok((), fields), mark, watch.deadline)

    def tick(self, now: float, serves: bool) -> None:
        """Answer the watches whose wait is over.

        These replies report no change, so they need not wait for the disk. All watches are refused instead if this node
        has been unable to serve for `RELEASE_SECONDS`.
        """
        if not serves and now >= self._served_at + RELEASE_SECONDS:
            self.refuse_all(CANNOT_SERVE)
        for watch in [watch for watch in self._waiting.values() if now >= watch.waits_until]:
            position = watch.position
            if serves and watch.is_current:
                state = self.state()
                current = position_of(state, state.value_ts)
                named = {stream: seq for stream, seq in position.items() if stream in current}
                position = merged(named, position_of(state, state.reply_ts))
            self._answer(watch, {"changes": [], "after": position}, mark=0)

    def next_due(self) -> float:
        """Return the earliest time at which a pending watch times out."""
        return min((watch.waits_until for watch in self._waiting.values()), default=inf)

    def give_up(self, tokens: Set[Any]) -> None:
        """Drop the watches with these tokens, whose clients are gone."""
        for token in tokens:
            self._waiting.pop(token, None)

    def refuse_all(self, refusal: Error) -> None:
        """Answer all pending watches with the error `refusal`."""
        waiting, self._waiting = self._waiting, {}
        for token in waiting:
            self.context.answer(token, refusal)
