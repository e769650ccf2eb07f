"""Finds what a retry of a failed flow would get wrong: calls that were compensated, or cleaned up after."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import islice

from dida.ledger.history import History
from dida.ledger.rows import DONE, Job, Marker

MAX_NAMED = 5
START_OVER = (0, 0)
"""As a job's `rewind`: its retry begins with an empty history."""


def is_cleanup(job: Job, number: int) -> bool:
    """Return True if the call of that number was a failed flow's reaction to its failure."""
    return _is_among(number, job.cleanup or ())


def _is_among(number: int, ranges: Iterable[tuple[int, int]]) -> bool:
    return any(first <= number < end for first, end in ranges)


class RetryCheck:
    """Looks at the jobs and histories of a ledger, and changes nothing."""

    def __init__(self, jobs: Mapping[str, Job], histories: Mapping[str, History]) -> None:
        self._jobs = jobs
        self._histories = histories

    def resumed(self, job: Job) -> Iterator[Job]:
        """Yield a failed job and the descendants that its retry would continue."""
        yield job
        if job.flow:
            history = self._histories[job.id]
            events, commands = job.rewind or (None, None)
            settled = {each.target for each in history.events[:events]}
            settled |= {each.target for each in history.commands[:commands]}
            calls = [each.run for number, each in enumerate(history.commands) if number not in settled]
            for run in (*calls, *(marker.id for markers in history.spare.values() for marker in markers)):
                if (child := self._jobs.get(run)) and child.failure:
                    yield from self.resumed(child)

    def is_undone(self, job: Job) -> bool:
        """Return True if a retry would rely on calls that have been compensated."""
        if job.compensated or not (job.flow and job.rewind):
            return job.compensated
        history = self._histories[job.id]
        raced = any(each.kind == "undo" for each in history.commands[job.rewind[1] :])
        return raced and any(isinstance(each, Marker) and each.kind == "compensation" for each in history)

    def cleanup(self, job: Job) -> list[str]:
        """Return the operators of the calls with which a flow may have reacted to its failure, and that had effects."""
        if not (job.flow and job.rewind) or job.rewind == START_OVER:
            return []
        calls = self._histories[job.id].calls(job.rewind[1])
        suspects = (it for n, it in calls if not _is_among(n, job.planned))
        return list(dict.fromkeys(it.name for it in suspects if self._had_effects(it)))

    def _had_effects(self, call: Marker) -> bool:
        child, history = self._jobs.get(call.id), self._histories.get(call.id)
        if call.kind == "result" or (child is not None and (child.phase == DONE or child.steps or child.updates)):
            return True
        return history is not None and any(self._had_effects(each) for _, each in history.calls())

    def refusal(self, job: Job, continue_: bool) -> str:
        """Return why a failed job can only be retried with a flag; empty if it needs none."""
        for each in self.resumed(job):
            if self.is_undone(each):
                return f"part of {each.operator} was already compensated: retry with --fresh to start it over"
        for each in () if continue_ else self.resumed(job):
            if names := self.cleanup(each):
                listed = ", ".join(islice(names, MAX_NAMED)) + " and others" * (len(names) > MAX_NAMED)
                return (
                    f"{each.operator} called {listed} after its failure, which may have undone its earlier calls:"
                    " retry with --fresh to start it over, or with --continue to resume at the failed call"
                )
        return ""
