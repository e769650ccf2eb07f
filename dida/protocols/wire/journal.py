"""A run's journal: the recorded results of its storage calls, which are replayed when a step is executed again.

The journal reaches the storage with the run's updates: each update carries the entries that its group lacks.

A step that is executed again must not take another path than its lost execution did, whose updates count. So each
update carries what was delivered to the run since its last update of the same group: reads, refusals, errors, updates
of other groups, outputs of steps. A new execution first fences the older ones
(`dida.storage.replication.commit.fences`) and gets all those entries. From them, `resume` computes the position at
which the run continues and the known entries. `History` answers the operator's calls from them, one by one, and fails
if a call differs. After the last entry, calls go to the storage.

An entry is a list; its second part is the number of the call, which contains the position of the step:

    ["r", call, key, version, value]            a read
    ["n", call, key, version, value]            a compare and swap that was refused; without a record: version null,
                                                and as the value the version that was unpinned, if any
    ["x", call, key, verb, code, words]         an error
    ["u", call, key, verb, version, digest]     an update; of a commit, the versions as a JSON object
    ["s", call, "", stale, unpinned]            a commit that was refused, or only checked; both are JSON objects
    ["o", call, output, stop]                   the output of an atomic step, which travels with its commit
    ["o", call, shape, null]                    after that entry, the output's shape if it has one
    ["e", call, output, digest, shape]          the end of a step; an empty shape is left out

A long value is left out (null), and its hash follows. Pure: no clock, no connection.

The module is a little long because the code that writes an entry and the code that reads it stand side by side.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, cast

import mmh3
import msgspec
from attrs import define, field
from msgspec.structs import replace

from dida.base.records import Access
from dida.base.timestamps import merged
from dida.base.versions import Version
from dida.errors import NOT_DETERMINISTIC, BadRequest, DidaError
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.messages import Commit, Epoch, Fenced, Journal, JournalVerb, KnownUpdate
from dida.protocols.wire.records import Assignment, Mark, versions_after

ONCE_HINT = (
    "; in a durable run, ctx.once records a result that differs between attempts"
    "; with dida.Retry, raise before the change, or make it in every attempt"
)
MAX_CALLS = 1_000_000
"""The most storage calls of one step of a run."""
HASHED_VALUE_LENGTH = 4096
"""The length in characters from which the journal stores only a value's hash."""
HASHED_KEY_LENGTH = 64 * 1024
"""The length in characters from which the journal stores only a key's beginning and hash."""
MAX_CARRIED_BYTES = 64 * 1024
"""The approximate limit on the bytes of entries that one update or `note` request carries."""
MAX_BYTES_WITH_VALUES = 4 * 2**20
"""The size of a run's journal, in bytes, above which new entries have hashes instead of values."""
MAX_JOURNAL_BYTES = 8 * 2**20
"""The size of a run's journal, in bytes, above which further reads, refusals and errors are not recorded."""
JOURNAL_OVERFLOW = "it read more than its journal can hold"
CALLS = {
    "r": "read",
    "w": "write",
    "c": "update_if_value_is",
    "v": "replace",
    "a": "create",
    "d": "delete",
    "t": "commit",
}
"""The name of the storage call for each one-letter verb."""
SWAPS = "cvad"
"""The verbs of the conditional updates of a single record, which the storage may refuse."""
ACCESS_BY_VERB = {"w": "written", "d": "deleted"}
"""The `Access.how` of each update verb, where it is not `updated`."""

Entry = Sequence[Any]
PARTS = {"r": 5, "n": 5, "x": 6, "u": 6, "s": 5, "o": 4, "e": 4, "!": 2}
"""The least number of parts of each kind of entry."""
_ENTRIES = msgspec.json.Decoder(list[tuple[Any, ...]])


@define(eq=False)
class Kept:
    """A journal entry, and the groups that have stored it."""

    entry: Entry
    carried: set[int] = field(factory=set)
    lost: bool = False
    """True if the entry is an update that no storage node has, so that it must be made again."""


def fold(digest: int, *parts: str) -> int:
    """Extend a hash chain with `parts`, and return its new 63-bit digest."""
    try:
        text = msgspec.json.encode((digest, parts))
    except UnicodeEncodeError:  # a surrogate, which no storage node would accept
        text = ascii((digest, parts)).encode()
    link: int = mmh3.hash64(text, signed=False)[0] >> 1  # it fits a signed integer of 64 bits
    return link


def encoded(some: Iterable[Kept]) -> str:
    """Encode entries as the JSON that an update carries, or as an empty string if there are none."""
    entries = [kept.entry for kept in some]
    return msgspec.json.encode(entries).decode() if entries else ""


def decoded(entries: str) -> list[tuple[Any, ...]]:
    """Decode the entries that an update has carried. Raises Hole if they are malformed."""
    try:
        found = _ENTRIES.decode(entries) if entries else []
    except (ValueError, RecursionError):
        found = [()]
    if not all(map(_is_entry, found)):
        raise Hole("its journal can't be read: another client wrote updates under its id")
    return found


def _is_entry(entry: Entry) -> bool:
    of_kind = bool(entry) and isinstance(entry[0], str) and entry[0] in PARTS
    return of_kind and len(entry) >= PARTS[entry[0]] and type(entry[1]) is int


def commit_text(commit: Commit) -> str:
    """Return a commit's checks and writes as canonical JSON, for comparing it with a repeated commit."""
    return msgspec.json.encode((commit.checks, commit.writes), enc_hook=str, order="sorted").decode()


def versions_text(versions: Mapping[str, Version | None]) -> str:
    """Encode the versions of several keys as the JSON that an entry stores."""
    return msgspec.json.encode(versions, enc_hook=str, order="sorted").decode()


def versions_in(text: str) -> dict[str, Version | None]:
    """Reverse `versions_text`."""
    return {key: version and Version.parse(version) for key, version in msgspec.json.decode(text).items()}


def start_of(input: str) -> Mark:
    """Return the `Mark` (fingerprint of progress) of a run before its first step."""
    return Mark(fold(0, input))


def mark_before(request: Execute) -> Mark:
    """Return the `Mark` (fingerprint of progress) of a run at the beginning of its next step."""
    return request.chain[request.next - 1].mark if request.next else start_of(request.input)


@define(eq=False)
class Call:
    """One storage call of an operator. `entry` is its result from an earlier execution or attempt, if any."""

    number: int
    verb: str
    key: str
    digest: int
    """For an update, the digest of the run's hash chain up to and including this call."""
    entry: Kept | None
    carries: Sequence[Kept] = ()
    """The journal entries that are sent along with this update."""
    value: str = ""
    """What an update writes."""
    outcome: tuple[Any, ...] = ()
    """For an atomic step's commit, the step's output and whether it stops the chain."""

    @property
    def answered(self) -> bool:
        """True if the journal has the call's result.

        It is False for an update that the storage has lost, since that update must be made again.
        """
        return self.entry is not None and not self.entry.lost


class History:
    """Records and replays the storage calls of one execution of a step. Each attempt starts with `begin`."""

    def __init__(self, request: Execute, known: Mapping[int, Kept] | None = None) -> None:
        """Start the history of a request's next step. `known` has an earlier execution's entries, from `resume`."""
        self.run = request.meta.run
        self.position = request.next
        self.last = request.next + 1 == request.size
        """True if the run ends with this step."""
        self.epoch: Epoch = request.epoch
        self.number = request.number
        """The number in the id of the last update."""
        self.bytes = request.bytes
        """The approximate size of the run's journal."""
        self.unsure = False
        """True if the outcome of an update is unknown, so that the run can continue only as a new execution."""
        self.committing = False
        """True once an atomic step has sent a commit: it may have succeeded, whatever happens to the attempt."""
        self._request = request
        self._start = mark_before(request)
        self._digest, self._updates, self._last = self._start.digest, self._start.updates, self._start.last
        self._first = request.next * MAX_CALLS
        self._asked: list[str] = []
        """The calls that have not been folded into the hash chain yet."""
        self._before: list[Kept] | None = None
        """The entries that came with the request. None until they are needed, which a step without calls never does."""
        self._kept: list[Kept] = []
        self._known: Mapping[int, Kept] = known or {}
        self._memory: dict[int, Kept] = {}
        self._made = 0

    def begin(self) -> None:
        """Begin an attempt at the step. The attempt replays the recorded results, up to the last update.

        Raises Hole if the journal lacks some of those results.
        """
        entries = {**self._known, **self._memory}
        last = max((number for number, kept in entries.items() if kept.entry[0] == "u"), default=-1)
        if any(number <= last and kept.entry[0] == "!" for number, kept in entries.items()):
            raise Hole(JOURNAL_OVERFLOW)
        self._known = {number: kept for number, kept in entries.items() if number <= last or _ends_a_step(kept.entry)}
        self._memory = {}
        self._made = 0
        self._asked = []
        self._digest, self._updates, self._last = self._start.digest, self._start.updates, self._start.last
        self._kept = list(self._before or ())

    @property
    def kept(self) -> list[Kept]:
        """The journal entries that some storage group has not received yet."""
        if self._before is None:
            self._before = _kept_by(self._request)
            self._kept = list(self._before)
        return self._kept

    @property
    def mark(self) -> Mark:
        """The fingerprint of what the run has done so far."""
        return Mark(self._linked(), self._updates, self._last)

    @property
    def blobs(self) -> str:
        """The location of the run's blob store."""
        return self._request.blobs

    @property
    def has_updates_ahead(self) -> bool:
        """True while this attempt has not yet repeated all updates of an earlier one."""
        ahead = range(self._first + self._made + 1, self._first + MAX_CALLS)
        return any(number in ahead and kept.entry[0] == "u" for number, kept in self._known.items())

    # --- calls ----------------------------------------------------------------------------------

    def call(self, verb: str, key: str, *rest: str) -> Call:
        """Register the operator's next storage call, and return it with its recorded result, if any.

        Raises not-deterministic if an earlier attempt made a different call at this point. The calls after that
        attempt's last update are not compared.
        """
        self._made += 1
        if self._made >= MAX_CALLS:
            raise BadRequest(f"too many storage calls in one step (limit {MAX_CALLS}): split the operator")
        number = self._first + self._made
        self._asked += (verb, key, *rest)
        if verb != "r":
            self._digest, self._asked = self._linked(), []
        kept = self._known.get(number) if self._known else None
        call = Call(number, verb, key, self._digest, kept, (), rest[-1] if verb not in "rd" else "")
        if kept is not None:
            self._compare(call, kept.entry)
        return call

    def _linked(self) -> int:
        return fold(self._digest, *self._asked) if self._asked else self._digest

    def _compare(self, call: Call, entry: Entry) -> None:
        was, key = _verb_of(entry), entry[2]
        if entry[0] == "n" and call.verb in SWAPS:
            was = call.verb
        if (was, key) != (call.verb, _stored_key(call.key)):
            raise self._differs(f"call {self._made} was {_shown(was, key)}, now it is {_shown(call.verb, call.key)}")
        if entry[0] == "u" and entry[5] != call.digest:
            raise self._differs(f"call {self._made} was {_shown(was, key)}, now it has another value")

    def _differs(self, what: str) -> DidaError:
        return DidaError(NOT_DETERMINISTIC, f"executed again, is not deterministic: {what}{ONCE_HINT}")

    def next_number(self) -> int:
        """Return an unused number for the id of an update."""
        self.number += 1
        return self.number

    def journal(self, call: Call, group: int) -> Journal:
        """Return the journal data to send with an update, including the entries that its group lacks."""
        call.carries = [kept for kept in self.kept if group not in kept.carried]
        return Journal(
            self.epoch.number,
            self.epoch.by,
            call.number,
            call.digest,
            cast(JournalVerb, call.verb),
            encoded([*call.carries, *_outcome_entries(call)]),
        )

    def note(
        self, group: int, room: int = MAX_CARRIED_BYTES, most: int = MAX_CARRIED_BYTES
    ) -> tuple[Journal, list[Kept]] | None:
        """Return a batch of journal entries to send to a group separately, before its next update.

        Return None if all entries that the group lacks fit in the update itself. `room` is the space for entries in the
        update, and `most` is the space in the batch. Both are approximate, in bytes.
        """
        if self.bytes <= room:
            return None
        todo = [kept for kept in self.kept if group not in kept.carried]
        if sum(_size(kept.entry) for kept in todo) <= min(room, MAX_CARRIED_BYTES):
            return None
        some: list[Kept] = []
        size = 0
        for kept in todo:
            size += _size(kept.entry)
            if some and size > most:
                break
            some.append(kept)
        call = some[-1].entry[1]
        return Journal(self.epoch.number, self.epoch.by, call, self._digest, "n", encoded(some)), some

    @property
    def long(self) -> bool:
        """True if the entries that some group lacks are too large to travel with the request."""
        return self.bytes > MAX_CARRIED_BYTES and sum(_size(kept.entry) for kept in self.kept) > MAX_CARRIED_BYTES

    def touched(self) -> set[str]:
        """Return the keys of the records named in the journal entries that some group has not received yet."""
        return {kept.entry[2] for kept in self.kept if kept.entry[0] in "rnxu"}

    # --- what was delivered ---------------------------------------------------------------------

    def replayed(self, call: Call) -> None:
        """Record that a call was answered from the journal."""
        kept = call.entry
        assert kept is not None
        if kept.entry[0] == "u":
            self._count(call)
        self._keep(call.number, kept)

    def read(self, call: Call, value: str, version: Version) -> None:
        """Note the result of a read whose version the run had not seen before."""
        self._add(["r", call.number, _stored_key(call.key), str(version)], value)

    def refused(self, call: Call, found: tuple[Version, str] | None, unpinned: Version | None = None) -> None:
        """Record that the storage has refused a compare-and-swap.

        `found` is the record's actual version and value, or None if there is no record. In that case, `unpinned` is the
        version that the run had seen before the record was deleted, if any.
        """
        entry: list[Any] = ["n", call.number, _stored_key(call.key)]
        if found is None:
            self._add([*entry, None, str(unpinned or "")], None)
        else:
            self._add([*entry, str(found[0])], found[1])

    def checked(self, call: Call, stale: Mapping[str, Version | None], unpinned: Mapping[str, Version | None]) -> None:
        """Record a commit that was refused, or that had nothing to write."""
        self._add(["s", call.number, "", versions_text(stale), versions_text(unpinned)], None)

    def failed(self, call: Call, problem: DidaError) -> None:
        """Note the error that a call has raised."""
        self._add(
            [
                "x",
                call.number,
                _stored_key(call.key),
                call.verb,
                problem.code,
                [_stored_key(word) for word in problem.words],
            ],
            None,
        )

    def updated(self, call: Call, version: Version | str, group: int, groups: int) -> None:
        """Record an acknowledged update, and that its group now has the entries that it carried."""
        self.carried(call.carries, group)
        kept = Kept(("u", call.number, _stored_key(call.key), call.verb, str(version), call.digest), {group})
        self._count(call)
        self._memory[call.number] = kept
        if groups > 1:
            self.kept.append(kept)
        self.prune(groups)

    def carried(self, some: Iterable[Kept], group: int) -> None:
        """Record that a group has stored the entries in `some`."""
        for kept in some:
            kept.carried.add(group)

    def prune(self, groups: int) -> None:
        """Drop the entries that all groups have."""
        if self.kept:
            self._kept = [kept for kept in self._kept if len(kept.carried) < groups]
        if self._before:
            self._before = [kept for kept in self._before if len(kept.carried) < groups]

    def _count(self, call: Call) -> None:
        self._updates += 1
        self._last = call.digest

    def _add(self, entry: list[Any], value: str | None) -> None:
        if self.bytes > MAX_JOURNAL_BYTES:
            entry = ["!", entry[1]]
        elif value is not None:
            long = len(value) >= HASHED_VALUE_LENGTH or self.bytes > MAX_BYTES_WITH_VALUES
            entry += [None, fold(0, value)] if long else [value]
        self.bytes += _size(entry)
        self._keep(entry[1], Kept(tuple(entry)))

    def _keep(self, number: int, kept: Kept) -> None:
        self._memory[number] = kept
        self.kept.append(kept)

    # --- the end of the step --------------------------------------------------------------------

    def skip_committed(self) -> tuple[str, bool, str, tuple[Access, ...]] | None:
        """If an atomic step has already committed, skip its storage calls and return its recorded result.

        The result is the step's output, whether it stops the chain, the output's shape, and its accesses to records. If
        the step has not committed, return None.
        """
        mine = [kept for number, kept in self._known.items() if self._first < number < self._first + MAX_CALLS]
        if not mine or len(last := mine[-1].entry) != PARTS["u"] + 3:
            return None
        self.kept.extend([*mine[:-1], Kept(last[:6], mine[-1].carried)])
        self._made, self._updates = last[1] - self._first, self._updates + 1
        self._digest = self._last = last[5]
        return last[6], last[7], last[8], tuple(access for kept in mine for access in _access(kept.entry))

    def end(self, output: str) -> Mark:
        """Finish the step, and return the fingerprint of what the run has done so far.

        Raises not-deterministic if an earlier attempt made more updates.
        """
        made, following = self._first + self._made, self._first + MAX_CALLS
        more = [number for number, kept in self._known.items() if kept.entry[0] == "u" and made < number < following]
        if more:
            entry = self._known[min(more)].entry
            at = entry[1] - self._first
            raise self._differs(f"call {at} was {_shown(_verb_of(entry), entry[2])}, now it has ended")
        self._asked += ("end", output)
        return self.mark

    @property
    def calls(self) -> int:
        """The number of calls of this attempt."""
        return self._made

    @property
    def more(self) -> bool:
        """True if the journal has calls of steps after this one."""
        return bool(self._known) and any(number > (self.position + 1) * MAX_CALLS for number in self._known)

    def travelling(self) -> tuple[Any, ...]:
        """Return the journal entries to pass on in the request for the run's next step.

        These are the entries that some group still lacks. Each is paired with the groups that already have it.
        """
        return _travelling(self.kept) if self._before is not None else self._request.kept


# --- executing again ----------------------------------------------------------------------------


class Hole(Exception):
    """The run cannot go on: its journal lacks what a new execution needs."""


def borne_out(mark: Mark, groups: Sequence[Fenced]) -> bool:
    """Return True if the storage confirms the outcome that a worker has reported for a run.

    `mark` is the outcome's fingerprint, and the storage must have exactly the updates that it describes. The outcome
    then comes from the same execution as the stored updates.
    """
    journals = [update.journal for group in groups for update in group.updates]
    # who was not told that an update was made did not count it
    untold = {entry[1] for journal in journals for entry in decoded(journal.entries) if entry[0] == "x"}
    updates = {journal.call: journal for journal in journals if journal.verb != "n" and journal.call not in untold}
    made = [journal for _, journal in sorted(updates.items())]
    return (len(made), made[-1].digest if made else 0) == (mark.updates, mark.last)


def resume(request: Execute, groups: Sequence[Fenced]) -> tuple[Execute, dict[int, Kept]]:
    """Work out from its stored journal where a run continues, after its earlier executions were fenced off.

    Return the request to execute, and the journal entries to replay from that request's next step on. Raises Hole.

    `groups` has each group's reply to `fence`, and the longest journal among them is used. That journal may go further
    than `request` has got. The run then continues at the first step that the journal does not show as finished.
    """
    own = {update.journal.call: update for group in groups for update in group.updates if update.journal.verb != "n"}
    entries: dict[int, Entry] = {}
    by = 0
    for number, group in enumerate(groups):
        made = _entries_by_call(group.updates)
        if max(made, default=-1) > max(entries, default=-1):
            entries, by = made, number
    entries = {number: _with_stored_version(entry, own.get(number)) for number, entry in entries.items()}
    after = request.meta.after
    highest = request.number
    for group in groups:
        after = merged(after, group.after)
        highest = max(highest, group.highest)
    request = replace(request, ask=False, number=highest, meta=replace(request.meta, after=after))
    updates = [entry for entry in entries.values() if entry[0] == "u"]
    mark = mark_before(request)
    lost = [entry[1] for entry in updates if entry[1] not in own]
    longer = len(updates) > mark.updates or (len(updates) == mark.updates and updates and updates[-1][5] != mark.last)
    if not longer and not lost:
        return request, {}
    return _rewound(request, entries, own, lost, by, len(groups))


def _with_stored_version(entry: Entry, update: KnownUpdate | None) -> Entry:
    """Return a journal entry with the version that the storage really has for its update.

    The recorded version may be outdated, because a lost write may have been made again. For an atomic step's commit,
    the step's output, stop flag and shape are appended to the entry.
    """
    if entry[0] == "u" and update is not None and update.versions is not None:
        return (*entry[:4], versions_text(update.versions), entry[5], *outcome_of(update))
    if entry[0] != "u" or update is None or entry[4] == str(update.version):
        return entry
    return (*entry[:4], str(update.version), *entry[5:])


def outcome_of(update: KnownUpdate) -> tuple[Any, ...]:
    """Return the output, stop flag and shape that an atomic step has committed with an update, or an empty tuple."""
    entries = [entry for entry in decoded(update.journal.entries) if entry[0] == "o"]
    if not entries:
        return ()
    shape = entries[1][2] if len(entries) > 1 else ""
    return entries[0][2], entries[0][3], shape


def _outcome_entries(call: Call) -> list[Kept]:
    """Return the entries that `outcome_of` reads.

    The shape has an entry of its own, because a worker of release 0.13.0 would not recognize a longer first entry.
    """
    if not call.outcome:
        return []
    output, stop, shape = call.outcome
    entries = [Kept(("o", call.number, output, stop))]
    if shape:
        entries.append(Kept(("o", call.number, shape, None)))
    return entries


def _entries_by_call(updates: Sequence[KnownUpdate]) -> dict[int, Entry]:
    """Rebuild the journal from the updates of one group, as entries by call number."""
    found: dict[int, Entry] = {}
    for update in updates:
        journal = update.journal
        if journal.verb != "n":  # what a note has said of a try that came to nothing
            found = {number: entry for number, entry in found.items() if number <= journal.call}
        found.update((entry[1], entry) for entry in decoded(journal.entries) if entry[0] != "o")
        if journal.verb != "n" and journal.call not in found:
            found[journal.call] = (
                "u",
                journal.call,
                _stored_key(update.key),
                journal.verb,
                str(update.version),
                journal.digest,
            )
    last = max((number for number, entry in found.items() if entry[0] == "u"), default=-1)
    return {number: found[number] for number in sorted(found) if number <= last}


def _rewound(
    request: Execute,
    entries: Mapping[int, Entry],
    own: Mapping[int, KnownUpdate],
    lost: Sequence[int],
    group: int,
    groups: int,
) -> tuple[Execute, dict[int, Kept]]:
    position = 0
    chain = list(request.chain)
    until = min(lost, default=len(chain) * MAX_CALLS) // MAX_CALLS
    mark = start_of(request.input)
    while position < until and (end := entries.get((position + 1) * MAX_CALLS)) is not None:
        output, digest = end[2], end[3]
        shape = end[4] if len(end) > PARTS["e"] else ""
        if output is None:
            if chain[position].mark.digest != digest:
                break
            output, shape = chain[position].output, chain[position].shape
        of_step = [
            entry for number, entry in entries.items() if number // MAX_CALLS == position and not _ends_a_step(entry)
        ]
        updates = [entry for entry in of_step if entry[0] == "u"]
        last = updates[-1][5] if updates else mark.last
        mark = Mark(digest, mark.updates + len(updates), last)
        records = tuple(access for entry in of_step for access in _access(entry))
        chain[position] = replace(
            chain[position], output=output, shape=shape, mark=mark, records=records, after=request.meta.after
        )
        position += 1
    first = position * MAX_CALLS
    if any(entry[0] == "!" for number, entry in entries.items() if number > first):
        raise Hole(JOURNAL_OVERFLOW)
    known = {
        number: Kept(entry, {group}, lost=entry[0] == "u" and number not in own)
        for number, entry in entries.items()
        if number > first
    }
    kept = [Kept(entry[:6], {group}) for number, entry in entries.items() if number <= first] if groups > 1 else []
    meta = replace(request.meta, versions=versions_after(chain[:position]))
    again = replace(request, meta=meta, chain=tuple(chain), next=position, kept=_travelling(kept))
    return again, known


def _travelling(kept: Iterable[Kept]) -> tuple[Any, ...]:
    """Convert journal entries to the form in which an `Execute` request carries them.

    An end-of-step entry is left out if no group has it yet. It can be rebuilt from the request's `chain`.
    """
    return tuple((each.entry, sorted(each.carried)) for each in kept if each.carried or not _ends_a_step(each.entry))


def _kept_by(request: Execute) -> list[Kept]:
    """Return the journal entries that an `Execute` request carries, with the end-of-step entries rebuilt.

    An end-of-step entry is rebuilt for each finished step after which the run has made no update.
    """
    if not request.next:
        return []
    found = {entry[1]: Kept(tuple(entry), set(carried)) for entry, carried in request.kept}
    updates = mark_before(request).updates
    for step in reversed(request.chain[: request.next]):
        if step.mark.updates < updates:
            break
        number = (step.position + 1) * MAX_CALLS
        if step.mark.updates == updates and number not in found:
            found[number] = Kept(_end_of(step))
    return [found[number] for number in sorted(found)]


def _end_of(step: Assignment) -> Entry:
    output = step.output if len(step.output) < HASHED_VALUE_LENGTH else None
    entry = ("e", (step.position + 1) * MAX_CALLS, output, step.mark.digest)
    return (*entry, step.shape) if step.shape and output is not None else entry


def _access(entry: Entry) -> list[Access]:
    """Return the access to a record that an entry stands for."""
    kind = entry[0]
    if kind in ("r", "n") and entry[3] is not None:
        return [Access("read" if kind == "r" else "refused", entry[2], Version.parse(entry[3]))]
    if kind == "n" and entry[4]:
        return [Access("stale", entry[2], Version.parse(entry[4]))]
    if kind == "s" or (kind == "u" and entry[3] == "t"):
        how = "stale" if kind == "s" else "updated"
        return [Access(how, key, version) for key, version in versions_in(entry[4]).items() if version]
    if kind == "u":
        return [Access(ACCESS_BY_VERB.get(entry[3], "updated"), entry[2], Version.parse(entry[4]))]
    return []


def _stored_key(key: str) -> str:
    """Return a key as entries store it: a very long one is truncated and hashed."""
    return key if len(key) < HASHED_KEY_LENGTH else f"{key[:60]}… {fold(0, key):x}"


def _verb_of(entry: Entry) -> str:
    return {"r": "r", "n": "c", "s": "t"}.get(entry[0]) or str(entry[3])


def _shown(verb: str, key: str) -> str:
    return f'{CALLS.get(verb, verb)} "{key[:60]}"'


def _ends_a_step(entry: Entry) -> bool:
    return bool(entry[0] == "e")


def _size(entry: Entry) -> int:
    return 20 + sum(
        len(part) + 3 if isinstance(part, str) else _size(part) if isinstance(part, list) else 10 for part in entry
    )
