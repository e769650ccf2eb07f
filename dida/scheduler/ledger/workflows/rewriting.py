"""Writes a flow's history anew for a retry, and at the beginning and the end of a redo."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence, Set

from msgspec.structs import replace

from dida.protocols.wire.flows import Event
from dida.scheduler.ledger.store.rows import Entry, Marker, RecordedCommand, RedoMark
from dida.scheduler.ledger.workflows.history import History, marker_of, spent
from dida.scheduler.ledger.workflows.revision import has_ended, inert, is_success


def rewind(history: History, events: int, commands: int, now: float, is_cleanup: Callable[[int], bool]) -> None:
    """Truncate a history to its first `events` events and `commands` commands, for a retry.

    Later signals are retained, and so are the results of later calls. The exception is the cleanup calls that
    `is_cleanup` selects, because the cleanup would have to happen again. A wait that has caused the failure begins
    `now`. What the flow has output for the remaining events still counts as stored, and its patches still apply.
    """
    cause = history.events[events].target if events < len(history.events) else -1
    later = [
        event
        for event in history.events[events:]
        if event.kind == "signal" or (event.kind == "result" and event.target < commands)
    ]
    removed = [
        replace(marker, spent=marker.kind == "result" and is_cleanup(number))
        for number, marker in history.calls(commands)
    ]
    kept = _restarted(history.commands[:commands], {cause}, now)
    entries = _entries(history, kept, [*history.events[:events], *later], removed)
    history.rewrite([history.revision.mark, *entries] if history.revision else entries, events)


def begin_revision(history: History, first: int, calls: Set[str], signals: Set[str]) -> None:
    """Begin a redo that may change the commands from the number `first` on. All events keep their numbers.

    From now on `calls` are only shown, and `signals` are dropped, whose keys stay used. Both are given by their ids.
    """
    ended = {each.target for each in history.commands if has_ended(each)}
    events, dropped = list(history.events), _drop_from_inbox(history, signals)
    changes = []
    for number, event in enumerate(history.events):
        if event.kind == "signal" and event.id in signals:
            dropped.append(event)
            changes.append(number)
            events[number] = inert(event)
        elif event.kind == "timeout" and event.target in ended:  # it came too late, and must not end a reopened wait
            events[number] = inert(event)

    if revision := history.revision:
        first = min(first, revision.first)
        if revision.changed is not None:
            changes.append(revision.changed)
    unusable = [marker for marker in history.kept if marker.id in calls]
    for marker in unusable:
        history.kept.discard(marker)
    unusable += (replace(marker, cause="amended") for _, marker in history.calls() if marker.id in calls)

    used_keys = (Marker("signal", each.id, each.name) for each in dropped)
    entries = _entries(history, history.commands, events, [replace(marker, spent=True) for marker in unusable])
    history.rewrite([RedoMark(first, min(changes, default=None)), *used_keys, *entries], len(events))


def _drop_from_inbox(history: History, signals: Set[str]) -> list[Event]:
    """Remove the signals with these ids from a history's inbox, and return them."""
    if signals.isdisjoint(history.inbox.signals):
        return []
    held = [row.event for row in history.inbox.rows]
    history.inbox.clear()
    for signal in held:
        if signal.id not in signals:
            history.inbox.add(signal)
    return [signal for signal in held if signal.id in signals]


def obstacle_to_cut(history: History, commands: int) -> str:
    """Return why a redo cannot remove the commands from that number on, or an empty string."""
    if history.has_undone(commands):
        return "a later call was compensated"
    has_expired = False
    for event in history.events:
        if event.target < commands:
            continue
        # The wait would start anew. Its other outcome could then happen too, or old results stand in for new rounds.
        if has_expired and is_success(event):
            return f"{history.commands[event.target].name} has succeeded after a later wait had run out"
        has_expired |= event.kind == "timeout"
    return ""


def end_revision(history: History, events: int, commands: int, now: float, is_cancelled: bool) -> int | None:
    """End a redo whose replay has seen the first `events` events, and has repeated the first `commands` commands.

    The later commands are removed with their outcomes, and their calls are kept for reuse. A wait that one of them had
    ended begins `now`. If the flow `is_cancelled`, it learns of that next.

    Return the number of the first event from which the flow must repeat its outputs, or None.
    """
    revision = history.revision
    assert revision is not None
    seen = [inert(event) if event.kind == "pending" else event for event in history.events[:events]]
    unseen = [event for event in history.events[events:] if event.kind != "pending" and event.target < commands]
    if is_cancelled:
        unseen.sort(key=lambda event: event.kind != "cancel")

    later = history.commands[commands:]
    is_cut = bool(later) or unseen != history.events[events:]
    if is_cut:
        revision.note_change(events)
    removed = [replace(marker, cause="cut") for _, marker in history.calls(commands)]
    if later:  # the new path may also come to the amended calls, even after a wait
        amended = list(history.kept.amended.values())
        for marker in amended:
            history.kept.discard(marker)
        removed[:0] = (replace(marker, cause="cut") for marker in amended)
    removed += [marker_of(each, None) for each in later if each.kind == "owe" and each.run]
    kept = _restarted(history.commands[:commands], {each.target for each in later if has_ended(each)}, now)
    entries = _entries(history, kept, [*seen, *unseen], removed)
    history.rewrite(entries, events if is_cut else len(history.events), revision.changed)
    return revision.changed


def _restarted(commands: Sequence[RecordedCommand], waits: Set[int], now: float) -> Iterator[RecordedCommand]:
    """Yield the commands, and let the timers among those with the numbers in `waits` begin `now`."""
    for number, each in enumerate(commands):
        if number in waits and each.until:
            yield replace(each, time=now, until=now + each.until - each.time)
        else:
            yield each


def _entries(
    history: History, commands: Iterable[RecordedCommand], events: list[Event], removed: list[Marker]
) -> list[Entry]:
    """Return the entries of a history that has these commands and events, and has `removed` further calls."""
    notes = [entry for entry in history if isinstance(entry, Marker)]
    reused = history.kept.reused
    return [
        *(marker for marker in notes if marker.kind in ("signal", "compensation")),
        *(_without_former(each, reused) if each.former else each for each in commands),
        *events,
        *(marker for marker in removed if not marker.spent),
        *history.kept,
        *spent([marker for marker in (*notes, *removed) if marker.spent and marker.kind != "owed"]),
    ]


def _without_former(call: RecordedCommand, runs: Set[str]) -> RecordedCommand:
    return replace(call, former=tuple(run for run in call.former if run not in runs))
