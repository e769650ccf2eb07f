"""The helpers that describe a node's messages as short lines of text, for somebody who monitors the node.

A line is built from chosen fields only. A verb without a description shows its name and nothing else, so a new verb or
field cannot reveal a token or the payload of a run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

from dida.errors import FORBIDDEN
from dida.protocols.wire.grammar import quote
from dida.protocols.wire.messages import Error, No, Ok, Reply, Request, verb_of
from dida.protocols.wire.monitor import ACKNOWLEDGEMENT, PINGS

MAX_WORD = 40
"""The most characters that are shown of a key or a value."""
MAX_LISTED = 5
"""The most items that are shown of a list."""
MAX_ABRIDGED = 3
"""The maximum number of items that `abridged` shows. It is used for lists that are only a minor detail."""
MAX_TEXT = 300


def outcome(reply: Ok | No) -> str:
    """Return `ok` or `no` for a reply, without any of its content."""
    return ACKNOWLEDGEMENT if type(reply) is Ok else "no"


class Meaning(NamedTuple):
    """The description of one request, and of the replies that it may get."""

    topic: str
    lines: Sequence[str]
    """The text for the request. It has at least one line, and each line becomes an event."""
    answer: Callable[[Ok | No], str] = outcome
    shows_reason: bool = False
    """True if the words of an `error` reply may be shown."""
    sender: str = ""
    """The id of the sending node, if the request names it."""
    receiver: str = ""

    def of_reply(self, reply: Reply) -> str:
        """Describe a reply to the request."""
        if not isinstance(reply, Error):
            return self.answer(reply)
        if reply.words and (self.shows_reason or reply.code == FORBIDDEN):
            return f"error {reply.code}: {' '.join(reply.words)}"
        return f"error {reply.code}"


Meanings = Mapping[type[Request], Callable[[Any], Meaning]]
"""The function that describes each kind of request."""


def routine(request: Request) -> Meaning:
    """Describe a request by its verb alone, as routine traffic."""
    return Meaning(PINGS, [verb_of(type(request))])


def word(text: str) -> str:
    """Format a key or a value for display: quote it as the line protocol does, and truncate it if it is long."""
    if len(text) > MAX_WORD:
        return quote(text[:MAX_WORD]) + "…"
    return text if text.isalnum() else quote(text)


def listed(items: Sequence[str], separator: str = ", ") -> str:
    """Join the first few items, and count the others."""
    if len(items) <= MAX_LISTED:
        return separator.join(items)
    return f"{separator.join(items[:MAX_LISTED])} and {len(items) - MAX_LISTED} more"


def abridged(items: Iterable[str], count: int, separator: str = ", ") -> str:
    """Join the first few of `count` items, and count the others without reading them."""
    shown = separator.join(islice(items, MAX_ABRIDGED))
    return shown if count <= MAX_ABRIDGED else f"{shown} and {count - MAX_ABRIDGED} more"


def counted(count: int, noun: str) -> str:
    """Return a number with its noun, such as `2 rows`."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def printable(text: str) -> str:
    """Return the text as one line of limited length, with control characters escaped so that it is safe to display."""
    if not text.isprintable():
        text = "".join(char if char.isprintable() else repr(char)[1:-1] for char in text[: MAX_TEXT + 1])
    return text if len(text) <= MAX_TEXT else text[:MAX_TEXT] + "…"
