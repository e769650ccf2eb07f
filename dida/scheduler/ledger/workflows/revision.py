"""The state of a history that is being redone. `dida.scheduler.ledger.replay.revisions` explains how a redo works."""

from __future__ import annotations

import mmh3
from attrs import Factory, define
from msgspec import json
from msgspec.structs import replace

from dida.protocols.wire.flows import Event
from dida.scheduler.ledger.store.rows import RecordedCommand, RedoMark


def inert(event: Event) -> Event:
    """Return a stand-in for an event, which keeps its number and tells the flow nothing but its time."""
    return Event("timeout", event.time)


def pending(outcome: Event) -> Event:
    """Return the placeholder for an outcome that a call will deliver again."""
    if outcome.kind == "pending":
        return outcome
    return Event("pending", outcome.time, outcome.target, _hash(outcome), outcome.kind, defaults=outcome.defaults)


def is_success(event: Event) -> bool:
    """Return True for a call's result, or for the placeholder of one."""
    return event.kind == "result" or (event.kind == "pending" and event.name == "result")


def has_ended(command: RecordedCommand) -> bool:
    """Return True if a command ends the call or wait `command.target`: it cancels it, or accepts a signal for it."""
    return command.kind == "drop" or (command.kind == "take" and not command.value)


def _hash(outcome: Event) -> str:
    return f"{mmh3.hash128(json.encode((outcome.kind, outcome.name, outcome.value, outcome.shape))):x}"


@define
class Revision:
    """What a history needs to know while it is being redone. All of it is derived from the stored entries."""

    first: int
    """The number of the first command that the redo may change. The earlier ones must match, as in any replay."""
    changed: int | None
    """The number of the first event that differs from what the flow saw before, or None."""
    slots: dict[int, int] = Factory(dict)
    """For each call and wait that has an outcome or a placeholder for one, the number of that event."""
    ended: set[int] = Factory(set)
    """The calls and waits that a later command has ended, so that the flow does not wait for their outcomes."""
    losers: set[int] = Factory(set)
    """The calls that have lost a race."""
    has_compensated: bool = False
    new_failures: dict[int, Event] = Factory(dict)
    """The placeholder of each call that had succeeded, and has now failed."""
    leaving: list[str] = Factory(list)
    """The ids of the unfinished calls that have lost their place, and that may still have to be cancelled."""

    @property
    def mark(self) -> RedoMark:
        """The entry with which the history begins when it is written anew."""
        return RedoMark(self.first, self.changed)

    def note_command(self, command: RecordedCommand) -> None:
        """Take note of a recorded command."""
        if has_ended(command):
            self.ended.add(command.target)
        elif command.kind == "undo":
            self.losers.add(command.target)

    def note_change(self, number: int) -> None:
        """Record that the flow no longer sees the event with that number as it did before."""
        self.changed = number if self.changed is None else min(self.changed, number)

    def fill(self, placeholder: Event, outcome: Event) -> Event:
        """Return a call's new outcome, with the time of the old one that `placeholder` stands for."""
        if _hash(outcome) == placeholder.value:
            return replace(outcome, time=placeholder.time, defaults=placeholder.defaults)
        self.note_change(self.slots[outcome.target])
        if outcome.kind == "error" and is_success(placeholder):
            self.new_failures[outcome.target] = placeholder
        return replace(outcome, time=placeholder.time)
