"""Checks what a played case must mean. It needs no second implementation of workflows.

A case is judged by its own records, and against a twin that lacks the redos, the new leaders and the upgrades:

- A wait does not time out if a valid signal for it was accepted before that timeout's turn was committed.
- A plain retry repeats no success, apart from cleanup calls, and that includes the siblings of a failed call.
- Redoing a call whose result is unchanged changes nothing else. Otherwise the workflow ends as the fixed code would.
- An `undo` succeeds at most once, and never for a result that a successful workflow has used.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from dida.scheduler.ledger.store.rows import CANCELLED, DONE, ENDED, FAILED, PARKED
from tools.sweeps.workflows.application import WRONG, Entry
from tools.sweeps.workflows.cases import Case
from tools.sweeps.workflows.play import Played, play

Violation = tuple[str, object]
"""The name of a property that does not hold, and the details."""

MOVED_BY_THE_BUG = {"if", "check", "due", "child.uses_value", "map.items"}
"""The statements through which a wrong value changes when things happen."""
DECIDED_BY_TIME = {"first", "now", "collect", "race", "signal.seconds", "request.seconds", "patched"}
DECIDED_BY_ORDER = {"uuid", "signal", "request"}
"""The statements whose values depend on the order of parallel branches."""


class Checker:
    """Plays a case, and finds its violations. `counts` says which checks have applied."""

    def __init__(self, case: Case, start: float = 0.0) -> None:
        self._case, self._kinds = case, case.program.kinds()
        self._start = start
        self._played = play(case, start=start)
        self._world = self._played.world
        self._is_redone = any(self._played.redos)
        self._has_changed = self._is_redone and (case.has_bug or "drop" in self._played.accepted)
        """True if a redo has changed what the workflow sees."""
        self._successes = [each for each in self._world.executions if each.has_succeeded]
        self.counts = Counter(cases=1, redone=self._is_redone, retried="retry" in self._played.accepted)

    def violations(self) -> Iterator[Violation]:
        """Yield each property that does not hold."""
        if self._played.phase == PARKED and self._has_changed and "after the redo" in self._played.reason:
            self.counts["parked by a redo"] += 1
        else:
            yield from self._check_end()
            yield from self._check_signals()
            yield from self._check_outputs()
            if list(self._check_against_twin()):
                # Times are rounded to seconds, and a redo takes a few milliseconds. A real difference also shows if
                # everything happens half a second later.
                yield from Checker(self._case, start=0.5)._check_against_twin()
        yield from self._check_calls()
        yield from self._check_compensations()

    def _entries(self, kind: str) -> Iterator[tuple[str, Entry]]:
        for (run, _), trace in self._world.traces.items():
            yield from ((run, entry) for entry in trace if entry.kind == kind)

    def _check_end(self) -> Iterator[Violation]:
        played = self._played
        if played.phase not in ENDED or played.left_open:
            yield "does not end", (played.phase, played.reason, played.left_open)
        is_too_late = played.has_lost_runs and "no longer kept" in played.reason
        if played.phase == FAILED and "ValueError" not in played.reason and not is_too_late:
            yield "fails by itself", played.reason

    def _check_signals(self) -> Iterator[Violation]:
        reads = Counter((run, entry.value) for run, entry in self._entries("read"))
        if max(reads.values(), default=0) > 1:
            yield "a signal is read twice", reads.most_common(1)
        if self._has_changed:
            return

        read: set[tuple[str, str]] = set()
        for (run, _), trace in self._world.traces.items():
            for entry in trace:
                if entry.kind == "read":
                    read.add((run, entry.value))
                elif entry.kind == "timeout":
                    accepted = [each[2] for each in self._world.sent[: entry.value] if each[:2] == (run, entry.name)]
                    if missed := [value for value in accepted if (run, value) not in read]:
                        yield "a wait times out despite its signal", missed

    def _check_outputs(self) -> Iterator[Violation]:
        played, root = self._played, self._world.root
        if played.phase != DONE:
            return
        emitted = [[run, entry.name, entry.value] for run, entry in self._entries("emitted") if run == root]
        if (stored := [item for item in played.stream if item[0] == root]) != emitted:
            yield "the stream differs", (stored, emitted)

        replies = dict(entry.value for run, entry in self._entries("replied") if run == root)
        if self._has_changed:  # the first reply stands, since its sender has got it
            replies = {asked: played.replies.get(asked, reply) for asked, reply in replies.items()}
        if not self._case.restarts and not replies.items() <= played.replies.items():
            yield "a reply differs", (played.replies, replies)

    def _check_calls(self) -> Iterator[Violation]:
        world = self._world
        swapped = {entry.value[1] for _, entry in self._entries("used") if entry.name != entry.value[1]}
        may_swap = self._has_changed and not self._kinds.isdisjoint({"if", "map.items"})
        if swapped and not may_swap:
            yield "a call gets another's result", swapped

        # A call that handles a timeout after the failure counts as cleanup, which only `--continue` repeats.
        may_clean_up = "continue" in self._played.accepted and bool(world.sent_before_timeout)
        counts = Counter((each.task, each.place, each.text, each.caller) for each in self._successes)
        for (task, place, text, _), count in counts.items():
            is_redone = task == "total" and self._is_redone
            is_swapped = place in swapped or (may_swap and "first" in self._kinds)  # a loser uses no result
            if count > 1 and not (is_redone or is_swapped or may_clean_up or self._may_have_lost_a_race(place)):
                yield "a success is repeated", (place, text)

        if max(world.once.values(), default=0) > 1:
            yield "once is repeated", world.once.most_common(1)
        if self._played.tallies != sum(each.task == "tally" for each in self._successes):
            yield "an atomic step's write is lost or repeated", self._played.tallies
        if world.key_conflicts:
            yield "two calls hold one key", world.key_conflicts

    def _may_have_lost_a_race(self, place: str) -> bool:
        """Return True if a call may have been cancelled in the middle of its body, and not for a failure."""
        return "~" in place and not self._kinds.isdisjoint({"call.slow", "map.slow", "total.slow", "check.slow"})

    def _check_compensations(self) -> Iterator[Violation]:
        world, phase = self._world, self._played.phase
        owed = Counter((each.place, each.text) for each in self._successes if each.has_undo)
        undone = Counter(world.undone)
        for (place, text), count in undone.items():
            is_of_child = place in world.bodies or text.startswith("owed")
            if count > max(1, owed[place, text]) and not (is_of_child and self._has_changed and "c" in place):
                yield "an undo is repeated", place
            if (place, text) in world.undone_after_success and not {"~", "?"} & set(place):
                yield "an undo follows a success", place

        # A call that a redo has cut off belongs to no branch any more, so its `undo` waits for a failure.
        may_be_cut = "drop" in self._played.accepted or (self._has_changed and self._kinds & MOVED_BY_THE_BUG)
        losers = () if may_be_cut else tuple(entry.name for _, entry in self._entries("lost"))
        for (place, text), count in owed.items():
            is_due = phase in (FAILED, CANCELLED) or (phase == DONE and place.startswith(losers))
            if is_due and undone[place, text] < count:
                yield "an undo is missing", place

        current = set({place: run for run, place in world.places.items()}.values())
        used = {entry.value[1] for run, entry in self._entries("used") if run in current}
        for (place, text), count in undone.items() if phase == DONE else ():
            is_needed = place in used and not {"~", "?"} & set(place) and WRONG not in text
            if is_needed and count >= owed[place, text] > 0 and not self._has_changed:
                yield "a used result is undone", place

    def _check_against_twin(self) -> Iterator[Violation]:
        played = self._played
        if "drop" in played.accepted or not (self._is_redone or played.accepted & {"leader", "upgrade"}):
            return
        if {"total.delay", "now"} <= self._kinds and CANCELLED in played.redos:
            return  # a redone call waits for its delay again, and the twin's retry does not
        twin = play(self._case, played.redos, self._start)
        if self._has_changed:
            yield from self._check_against_fixed_code(twin)
            return

        self.counts["compared with a twin"] += 1
        calls, expected = _calls(played), _calls(twin)
        is_undone_alike = self._is_redone or sorted(played.world.undone) == sorted(twin.world.undone)
        if (calls, played.result, played.phase) != (expected, twin.result, twin.phase) or not is_undone_alike:
            yield "differs from its twin", f"more {list(calls - expected)}, fewer {list(expected - calls)}"
        elif (calls := _calls(played, timed=True)) != (expected := _calls(twin, timed=True)):
            yield "has other times than its twin", f"{list(calls - expected)}, not {list(expected - calls)}"

    def _check_against_fixed_code(self, twin: Played) -> Iterator[Violation]:
        """Compare with a run of the fixed code, if the bug has moved nothing in time, or if time decides nothing."""
        played, kinds = self._played, self._kinds
        time_decides = kinds & DECIDED_BY_TIME or ("gather" in kinds and kinds & DECIDED_BY_ORDER)
        is_disturbed = any(each.world.has_injected_failure or "cancel" in each.accepted for each in (played, twin))
        current = set({place: run for run, place in self._world.places.items()}.values())
        is_repaired = not any(WRONG in entry.value[0] for run, entry in self._entries("used") if run in current)
        is_swapped = any(entry.name != entry.value[1] for _, entry in self._entries("used"))
        is_moved = played.has_restarted_delay or kinds & MOVED_BY_THE_BUG
        if (time_decides and is_moved) or is_disturbed or is_swapped or not is_repaired:
            return

        self.counts["compared with the fixed code"] += 1
        losers = tuple(entry.name for _, entry in self._entries("lost"))
        lacking = [each for each in _calls(twin) - _calls(played) if not each[0].startswith(losers)]
        if (played.result, played.phase) != (twin.result, twin.phase) or lacking:
            yield "differs from the fixed code", f"{played.phase} {played.result}, not {twin.result}; lacks {lacking}"


def _calls(played: Played, timed: bool = False) -> Counter[tuple[str, str, bool, int]]:
    executions = (each for each in played.world.executions if each.task != "total")
    return Counter((each.place, each.text, each.has_succeeded, each.time if timed else 0) for each in executions)
