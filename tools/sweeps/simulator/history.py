"""The history of clients' operations and replies that the checkers read, from the simulator or real processes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from attrs import define

from dida.base.versions import Version
from dida.storage.replication.records.operations import CONDITIONAL_VERBS

OK, NO, UNKNOWN, FAILED, LOST = "ok", "no", "unknown", "failed", "lost"
"""The outcomes of an operation.

OK: applied or answered. NO: the comparison failed, or there was no record. UNKNOWN: it may have happened. FAILED: it
certainly did not. LOST: refused because of a lost update.
"""

FOREVER = float("inf")


class Shown(NamedTuple):
    """A key, version and value that a reply has revealed to a client."""

    key: str
    version: Version
    value: str


@define(eq=False)
class Event:
    """One operation of a client session, with its outcome.

    `value` is the value that was written, or that was read at `version`. If a compare-and-swap (`updateif`) was
    refused, `seen` and `version` describe the record that it found.

    All events of a history use the same clock. The time `returned` is infinite while it is unknown.
    """

    session: str
    verb: str
    key: str
    invoked: float
    value: str | None = None
    old: str | None = None
    latest: bool = False
    everywhere: bool = False
    """True for a write that is acknowledged only when all living members have it."""
    returned: float = FOREVER
    outcome: str = UNKNOWN
    version: Version | None = None
    seen: str | None = None
    wanted: Version | None = None
    """The version that the request names: the one to read, replace or delete.

    For a replacement or a deletion, `old` is the value of that version.
    """
    node: str = ""
    view: str = ""
    """The view of the node that answered, if known."""

    @property
    def changes(self) -> bool:
        """True if the operation is any kind of write."""
        return self.verb != "read"

    @property
    def ordered(self) -> bool:
        """True for the operations that are totally ordered for each key.

        These are reads of the latest value, and the `CONDITIONAL_VERBS`, such as `updateif`, `create` and `delete`.
        """
        return self.verb in CONDITIONAL_VERBS or self.latest

    @property
    def shown(self) -> Shown | None:
        """The key, version and value that the reply revealed, or None if it revealed none."""
        value = self.seen if self.outcome == NO else self.value
        if self.outcome not in (OK, NO) or self.version is None or value is None:
            return None
        return Shown(self.key, self.version, value)

    def __str__(self) -> str:
        words = [self.verb, self.key, self.old, self.value if self.changes else None]
        words += ["everywhere"] if self.everywhere else []
        words += ["latest"] if self.latest else [str(self.wanted)] if self.wanted is not None else []
        shown = self.shown
        answer = self.outcome if shown is None else f"{self.outcome} {shown.version} {shown.value}"
        return f"{self.session}: {' '.join(w for w in words if w is not None)} ({answer})"


History = list[Event]


def by_key(history: Iterable[Event]) -> dict[str, History]:
    """Group the events by key, each group sorted by time of invocation."""
    keys: dict[str, History] = {}
    for event in sorted(history, key=lambda e: e.invoked):
        keys.setdefault(event.key, []).append(event)
    return keys
