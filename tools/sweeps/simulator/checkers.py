"""Checkers that test a history of operations against the storage's guarantees. Each returns violations as text.

- `linearizable`: updateIfs and latest reads of a key, by the search of Wing and Gong (1993) with Lowe's cache of
  visited states (2017); exact, for short histories. Running out of steps is a failure.
- `chain`: the same operations in near-linear time, for long histories of keys that only updateifs write: every success
  names the value that it replaced, so the order is known.
- `real_time`: updateifs and latest reads of any key never go back, and see all writes that were acknowledged.
- `sessions`: read your writes, monotonic reads, monotonic writes, writes follow reads, and causality across keys.
- `predecessors`, `once`: in the final store, each updateif follows the value that it expected, and none is repeated.
- `runs`: the consistency along chains, from the provenance of their runs.
- `nobody`, `one_value`: no reply shows what nobody wrote, or two values of one version.

The module is long because it has one checker for each guarantee.

Values are unique. All but the first take time in proportion to the history (times its logarithm), so they suit
histories of real processes, too. `lost` are the versions that died with a crashed replica.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise

from attrs import evolve

from dida.base.records import Access
from dida.base.versions import Version
from tools.sweeps.simulator.history import FAILED, FOREVER, LOST, NO, OK, UNKNOWN, Event, History, Shown

MAX_OPERATIONS = 200
MAX_STEPS = 200_000

Stored = Mapping[str, list[tuple[Version, str]]]
"""The storage's contents: a map from each key to its (version, value) pairs, newest first."""


# --- linearizability ------------------------------------------------------------------------------


def linearizable(history: History, initial: str | None) -> str | None:
    """Check that the operations on one key are linearizable. Return None if so, or else the reason.

    A reason is also returned if the history exceeds `MAX_OPERATIONS`, or the search exceeds `MAX_STEPS`.

    Updates and reads with the `latest` option are checked, and other reads are ignored. An operation with an unknown
    outcome may take effect at any later time, or never.

    The search first tries the orders that apply the fewest operations with an unknown outcome. Reaching a state with
    only a subset of those operations is at least as good as reaching it with more.
    """
    heard = (OK, NO)
    events = [
        e for e in history if e.outcome in heard and (e.changes or e.latest) or e.outcome == UNKNOWN and e.changes
    ]
    if len(events) > MAX_OPERATIONS:
        return f"{len(events)} operations are more than the {MAX_OPERATIONS} that can be searched"
    events.sort(key=lambda e: e.invoked)
    must = sum(1 << i for i, e in enumerate(events) if e.outcome != UNKNOWN)
    visited: dict[tuple[int, str | None], list[int]] = {(0, initial): [0]}
    stack: deque[tuple[int, str | None]] = deque([(0, initial)])
    steps = 0
    while stack:
        done, state = stack.pop()
        if done & must == must:
            return None
        horizon = min(
            (e.returned for i, e in enumerate(events) if not done >> i & 1 and e.outcome != UNKNOWN), default=FOREVER
        )
        for i, event in enumerate(events):
            if event.invoked > horizon:
                break
            if done >> i & 1 or not _possible(event, state):
                continue
            steps += 1
            if steps > MAX_STEPS:
                return f"no order found in {MAX_STEPS} steps, and none excluded"
            written = event.changes and event.outcome != NO
            more, value = done | 1 << i, event.value if written else state
            ways = visited.setdefault((more & must, value), [])
            if all(way & ~more for way in ways):
                ways.append(more)
                (stack.appendleft if event.outcome == UNKNOWN else stack.append)((more, value))
    return f"no order of its {len(events)} operations explains the answers"


def beginning(history: History, most: int = MAX_OPERATIONS) -> History:
    """Truncate a history to its first `most` operations. The result is linearizable if the whole history is."""
    events = sorted(history, key=lambda e: e.invoked)
    if len(events) <= most:
        return events
    end = events[most].invoked
    return [e if e.returned < end else evolve(e, returned=FOREVER, outcome=UNKNOWN) for e in events[:most]]


def _possible(event: Event, state: str | None) -> bool:
    """Return True if the operation's recorded reply is possible when the key has the value `state`."""
    if event.verb == "write":
        return True
    if event.verb == "read":
        return state == (event.value if event.outcome == OK else None)
    if event.verb == "create":
        applies = state is None
    elif event.verb == "delete" and event.old is None:
        applies = state is not None
    else:
        applies = state == event.old
    if event.outcome == NO:
        return not applies and state == event.seen
    return applies  # of unknown outcome: if it took effect, then here


# --- the chain of compare and swap ----------------------------------------------------------------


def chain(history: History, initial: str | None) -> list[str]:
    """Check that the compare-and-swap updates (`updateif`) of one key form a single chain. Return the violations.

    Violations include two updates that replaced the same value, a value that nobody wrote, and a stale reply. No other
    kind of update may write the key.
    """
    wrong: list[str] = []
    parent: dict[str, str | None] = {}
    child: dict[str | None, str] = {}
    maybe: dict[str, str | None] = {}
    for event in history:
        if event.verb != "updateif" or event.value is None:
            continue
        if event.outcome == OK:
            if event.old in child:
                wrong.append(f"fork: {child[event.old]} and {event.value} both replaced {event.old}")
            child[event.old] = event.value
            parent[event.value] = event.old
        elif event.outcome == UNKNOWN:
            maybe[event.value] = event.old
    for event in history:
        if event.outcome == NO and event.ordered and (event.seen is None or event.seen == event.old):
            wrong += [f"refused without a reason: {event}"] if initial is not None or event.seen is not None else []
    if wrong:
        return wrong
    values = [shown.value for e in history if (shown := e.shown) is not None]
    values += [old for old in parent.values() if old is not None]
    while values:  # what was seen has happened: so have updates of unknown outcome, and what they replaced
        value = values.pop()
        if value == initial or value in parent:
            continue
        if value not in maybe:
            wrong.append(f"value from nowhere: {value}")
            continue
        old = maybe.pop(value)
        if old in child:
            wrong.append(f"fork: {child[old]} and {value} both replaced {old}")
        child[old] = value
        parent[value] = old
        if old is not None:
            values.append(old)
    if wrong:
        return wrong
    place: dict[str | None, int] = {initial: 0}
    value_at: str | None = initial
    while value_at in child and child[value_at] not in place:
        value_at = child[value_at]
        place[value_at] = len(place)
    apart = [value for value in parent if value not in place]
    if apart:
        return [f"not on the chain from {initial}: {value}" for value in apart]
    return _stale_replies(history, place)


def _stale_replies(history: History, place: dict[str | None, int]) -> list[str]:
    """Report each compare-and-swap update or `latest` read whose reply shows an outdated value.

    A value is outdated if another such reply had already shown a newer value before the request was sent.
    """
    wrong = []
    answers = []
    for event in history:
        if event.ordered and (event.outcome in (OK, NO) or (event.changes and event.outcome == UNKNOWN)):
            value = event.seen if event.outcome == NO else event.value
            if value in place:
                answers.append((event, place[value]))
    by_return = sorted(answers, key=lambda pair: pair[0].returned)
    newest, at = 0, 0
    for event, shows in sorted(answers, key=lambda pair: pair[0].invoked):
        while at < len(by_return) and by_return[at][0].returned < event.invoked:
            newest = max(newest, by_return[at][1])
            at += 1
        if shows < newest + (event.changes and event.outcome != NO):
            wrong.append(f"back in time: {event}")
    return wrong


def real_time(history: Iterable[Event], lost: Collection[Shown] = ()) -> list[str]:
    """Report compare-and-swap updates and `latest` reads that saw an outdated version.

    A version is outdated if a newer one, which is not in `lost`, was acknowledged before the request was sent.
    """
    wrong: list[str] = []
    floors: dict[str, tuple[list[float], list[Version]]] = {}
    events = list(history)
    for event in sorted(events, key=lambda e: e.returned):
        shown = event.shown
        if shown is None or not (event.ordered or event.changes) or shown in lost:
            continue
        times, versions = floors.setdefault(event.key, ([], []))
        if not versions or versions[-1] < shown.version:
            times.append(event.returned)
            versions.append(shown.version)
    for event in events:
        if not event.ordered or event.outcome not in (OK, NO) or event.key not in floors:
            continue
        times, versions = floors[event.key]
        before = bisect_left(times, event.invoked)
        if before == 0:
            continue
        floor = versions[before - 1]
        replaced = event.changes and event.outcome == OK
        if event.version is None or event.version < floor or (replaced and event.version == floor):
            wrong.append(f"back in time: {event} when {floor} was there")
    return wrong


# --- sessions -------------------------------------------------------------------------------------

Context = dict[str, Version]


def written_again(history: Sequence[Event]) -> set[Shown]:
    """Return the versions that may have been lost and then recreated by a retry.

    An unconditional write can be read before it is acknowledged, and then be lost. Its retry may create the same
    version again. This can only happen if some client got a lost-update error while the write was still unanswered.
    """
    losses = [event.returned for event in history if event.outcome == LOST]
    writes = [event for event in history if event.verb == "write"]
    open_at_loss = {(e.key, e.value) for e in writes if any(e.invoked < at < e.returned for at in losses)}
    return {e.shown for e in history if e.shown is not None and (e.shown.key, e.shown.value) in open_at_loss}


def sessions(
    history: Iterable[Event], lost: Collection[Shown] = (), views: Mapping[str, str] | None = None
) -> list[str]:
    """Return violations of the session guarantees, such as read-your-writes, and of causality.

    `lost` has the versions that were lost in a crash. A session that saw such a version itself must not see an older
    one until it gets a lost-update error. This does not apply if it only learned of the version through other sessions.

    `views` is given if both sides of a network partition keep serving. It maps each membership view to its predecessor.
    Two more rules then apply:

    - A session starts afresh when it switches sides. The sign is a lost-update error, or a reply from a view that is
      neither an ancestor nor a descendant of the session's last view.
    - Lost versions are ignored, since a session's timestamp may no longer reveal them after a switch.
    """
    forks = views is not None
    place: dict[str, str] = {}
    wrong: list[str] = []
    kept: dict[str, Context] = defaultdict(dict)
    fragile: dict[str, Context] = defaultdict(dict)
    causes: dict[str, Context] = {}
    moments = [(e.invoked, 1, n, e) for n, e in enumerate(history)]
    moments += [(e.returned, 0, n, e) for _, _, n, e in moments if e.returned < FOREVER]
    for _, begins, _, event in sorted(moments):
        context, key = kept[event.session], event.key
        if begins:
            if event.changes and event.value is not None:
                causes[event.value] = dict(context)
                if event.old is not None:
                    _merge_newer_versions(causes[event.value], causes.get(event.old, {}))
            continue
        if event.outcome == LOST:
            fragile[event.session].clear()
            if forks:
                context.clear()
            continue
        if views is not None and event.view:
            before = place.get(event.session, event.view)
            place[event.session] = event.view
            if before not in _view_ancestry(event.view, views) and event.view not in _view_ancestry(before, views):
                fragile[event.session].clear()
                context.clear()
        shown = event.shown
        if event.outcome not in (OK, NO) or event.wanted is not None:
            continue
        if forks and shown in lost:
            continue
        for seen in (context.get(key), fragile[event.session].get(key)):
            if seen is None:
                continue
            if shown is None or shown.version < seen:
                wrong.append(f"{event} after {seen} was seen")
            elif event.changes and event.outcome == OK and shown.version == seen:
                wrong.append(f"{event} is not newer than what was seen")
        if shown is None:
            continue
        if shown in lost:
            _merge_newer_versions(fragile[event.session], {key: shown.version})
        else:
            _merge_newer_versions(context, {key: shown.version})
        if not (event.changes and event.outcome == OK):
            _merge_newer_versions(context, causes.get(shown.value, {}))
    return wrong


def _view_ancestry(view: str, views: Mapping[str, str]) -> Iterator[str]:
    """Yield a view and all its predecessors, newest first."""
    while view:
        yield view
        view = views.get(view, "")


def _merge_newer_versions(context: Context, other: Mapping[str, Version]) -> None:
    for key, version in other.items():
        if key not in context or context[key] < version:
            context[key] = version


# --- runs of chains ---------------------------------------------------------------------------------


def runs(touched: Mapping[str, Iterable[Access]]) -> list[str]:
    """Return violations of consistency across the steps of each run.

    `touched` has each run's reported reads and writes, in order. A run must keep reading the same version of a record
    until it tries to update that record, and must see its own writes. When it reads a value, it must also see what the
    value's writer had seen, except for records that the run has already touched.
    """
    wrong: list[str] = []
    causes: dict[Access, Context] = {}
    for run, touches in touched.items():
        seen: Context = {}
        for touch in touches:
            known = seen.get(touch.key)
            if touch.how == "read":
                if known not in (None, touch.version):
                    wrong.append(f"{run} read {touch.key} {touch.version}, having seen {known}")
                seen.setdefault(touch.key, touch.version)
                continue
            if known is not None and (touch.version < known or (touch.version == known and touch.how != "refused")):
                wrong.append(f"{run}: {touch.key} {touch.version} was {touch.how} after {known}")
            seen[touch.key] = touch.version
            if touch.how != "refused":
                written = Access("read", touch.key, touch.version)
                if written in causes:
                    wrong.append(f"{run} wrote {touch.key} {touch.version}, which another one had written")
                causes[written] = dict(seen)
    for run, touches in touched.items():
        least: Context = {}
        fixed: set[str] = set()
        for touch in touches:
            if touch.key not in fixed and touch.key in least and touch.version < least[touch.key]:
                wrong.append(
                    f"{run}: {touch.key} {touch.version} was {touch.how}, though {least[touch.key]} was implied"
                )
            fixed.add(touch.key)
            if touch.how in ("read", "refused"):
                _merge_newer_versions(least, causes.get(Access("read", touch.key, touch.version), {}))
    return wrong


# --- single answers, and what is stored in the end ---------------------------------------------------


def nobody(history: Iterable[Event], stored: Stored | None = None, forks: bool = False) -> list[str]:
    """Report values that were read or stored without a valid write.

    Either nobody had written the value yet, or its write was refused. `forks` means that both sides of a partition keep
    serving. A refused write is then valid, because the other side may have applied it.
    """
    events = list(history)
    writers = {(e.key, e.value): e for e in events if e.changes}
    wrong = []
    for event in events:
        shown = event.shown
        if shown is None:
            continue
        if event.wanted not in (None, shown.version):
            wrong.append(f"another version than was asked for: {event}")
        writer = writers.get((shown.key, shown.value))
        if writer is None or writer.invoked > event.returned:
            wrong.append(f"value of nobody: {event}")
        elif writer.outcome in (NO, FAILED, LOST) and writer is not event and not forks:
            wrong.append(f"value that was refused: {event}; its writer heard {writer.outcome}")
    for key, versions in (stored or {}).items():
        for version, value in versions:
            writer = writers.get((key, value))
            if writer is None or (writer.outcome in (NO, FAILED, LOST) and not forks):
                wrong.append(f"stored, and of nobody: {key} {version} {value}")
    return wrong


def one_value(history: Iterable[Event], lost: Collection[Shown] = ()) -> list[str]:
    """Report versions that were seen with two different values. Lost versions are exempt, since they may be reused."""
    wrong = []
    values: dict[tuple[str, Version], str] = {}
    for event in history:
        shown = event.shown
        if shown is None or shown in lost:
            continue
        value = values.setdefault((shown.key, shown.version), shown.value)
        if value != shown.value:
            wrong.append(f"two values of one version: {value}, and {event}")
    return wrong


def one_update(history: Iterable[Event]) -> list[str]:
    """Report versions, including tombstones, that two different updates have both produced."""
    made: dict[tuple[str, Version], Event] = {}
    events = [(e, e.version) for e in history if e.changes and e.outcome == OK]
    return [
        f"two updates made {version}: {first}, and {event}"
        for event, version in events
        if version is not None and (first := made.setdefault((event.key, version), event)) is not event
    ]


def forward(history: Iterable[Event]) -> list[str]:
    """Report each reply that shows a session an older version of a key than the session has already seen.

    A deletion counts as a version too. Reads that ask for a particular version are ignored.
    """
    wrong = []
    seen: dict[tuple[str, str], Version] = {}
    for event in sorted(history, key=lambda e: e.returned):
        if event.outcome not in (OK, NO) or event.version is None or (event.verb == "read" and event.wanted):
            continue
        before = seen.setdefault((event.session, event.key), event.version)
        if event.version < before:
            wrong.append(f"{event} after {before} was seen")
        seen[event.session, event.key] = max(before, event.version)
    return wrong


def once(stored: Stored) -> list[str]:
    """Report updates that were applied twice. Written values are unique, so each must have only one version."""
    wrong = []
    for key, versions in stored.items():
        values = [value for _, value in versions]
        wrong += [f"{key}: {value} was executed twice" for value in sorted(set(values)) if values.count(value) > 1]
    return wrong


def predecessors(history: Iterable[Event], stored: Stored) -> list[str]:
    """Report stored compare-and-swap updates that replaced a different value than the one they expected."""
    wrong = []
    olds = {(e.key, e.value): e.old for e in history if e.verb == "updateif"}
    for key, versions in stored.items():
        for (version, value), (before, replaced) in pairwise(versions):
            old = olds.get((key, value), replaced)
            if old != replaced:
                wrong.append(f"{key} {version} {value} replaced {before} {replaced}, but was to replace {old}")
    return wrong
