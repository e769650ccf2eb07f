"""Detects events that repeat an earlier row of a sequence diagram, so that they can be folded into that row.

Nodes repeat their joins and suspicions, and the messages that a network cut blocks, for as long as the situation lasts.
Those are folded until a view, a node or the network changes. Other events, such as the reads of `expect`, are folded
until anything new happens.
"""

from __future__ import annotations

import re

from dida.protocols.wire.monitor import BLOCKED, NOTE, REPLY, REQUEST, VIEWS, Event

_DURATION = re.compile(r"\d+\.\d s\b")

_Key = tuple[str, ...]


class Repeats:
    """Remembers the rows of one sequence diagram, in order to recognize events that repeat them."""

    def __init__(self) -> None:
        self._seen: set[_Key] = set()
        self._since_change: dict[_Key, int] = {}
        self._since_news: dict[_Key, int] = {}
        self._requests: dict[_Key, str] = {}
        """The text of the latest request, by topic, sender and receiver.

        It is used to tell apart identical `ok` replies to different requests.
        """

    def row_for(self, event: Event, next_row: int) -> int:
        """Return the number of the row that an event repeats, or else `next_row`."""
        if event.kind not in (REQUEST, REPLY, NOTE, BLOCKED):
            self._since_change.clear()
            self._since_news.clear()
            return next_row

        if event.kind == REQUEST:
            self._requests[event.topic, event.sender, event.receiver] = event.text
        key = self._key_of(event)
        if key not in self._seen:
            self._seen.add(key)
            # A first reply does not keep its own request from being folded.
            request = (event.topic, REQUEST, event.receiver, event.sender, key[-1], "")
            self._since_news = {each: row for each, row in self._since_news.items() if each == request}

        if event.topic == VIEWS or event.kind == BLOCKED:
            return self._since_change.setdefault(key, next_row)
        return self._since_news.setdefault(key, next_row)

    def _key_of(self, event: Event) -> _Key:
        text, request = event.text, ""
        if event.topic == VIEWS:
            text = _DURATION.sub("", text)
        if event.kind == REPLY:
            request = self._requests.get((event.topic, event.receiver, event.sender), "")
        return event.topic, event.kind, event.sender, event.receiver, text, request
