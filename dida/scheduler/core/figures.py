"""Answers `failures` and `operator-times` from the runs in memory, for a scheduler without a working archive.

Each function is a generator that yields after every run, so that its caller can do other work in between.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Generator
from heapq import nlargest
from itertools import chain
from typing import Any

from msgspec import to_builtins

from dida.protocols.wire.history import OperatorTimes
from dida.protocols.wire.operator_times import TimesPage
from dida.protocols.wire.runs import DONE, FAILED, ListRuns
from dida.scheduler.core.ended import Ended
from dida.scheduler.executions.archived import MAX_CAUSES, failure_group
from dida.scheduler.executions.causes import Cause, whole_cause
from dida.scheduler.executions.execution_record import cut
from dida.scheduler.executions.failing_workers import MAX_EXAMINED_RUNS, FailedStep
from dida.scheduler.executions.failure import Failure
from dida.scheduler.executions.run_index import matches
from dida.scheduler.executions.run_view import MAX_REASON

Scan = Generator[None, None, dict[str, Any]]


def failures(ended: Ended, request: ListRuns, steps: dict[str, list[FailedStep]] | None = None) -> Scan:
    """Group the matching failed runs by cause, and return the `MAX_CAUSES` commonest causes.

    If `steps` is given, it is filled with the steps at which each cause's newest runs failed. Raises BadRequest if the
    request's cause is ambiguous.
    """
    failed_steps: dict[str, FailedStep] = {}
    found: dict[Cause, list[tuple[int, str, Failure]]] = {}
    expected: Counter[Cause] = Counter()
    for kept in ended.all():
        yield
        if kept.phase != FAILED or not ended.has(kept):
            continue
        run = ended.view_of(kept)
        if run.is_part_of_flow and not request.lists_calls:
            continue
        if request.key in (None, run.client_id) and matches(run, request) and run.cause and (it := run.shown_failure):
            found.setdefault(run.cause, []).append((ended.stamp(kept).ended, run.id, it))
            expected[run.cause] += run.is_expected
            if step := run.failed_step:
                failed_steps[run.id] = FailedStep(step.operator, step.worker)
    if request.cause:
        whole_cause(request.cause, [cause.id for cause in found])
    groups = []
    for cause in sorted(found, key=lambda cause: (-len(found[cause]), cause.id))[:MAX_CAUSES]:
        runs = found[cause]
        last, example, failure = max(runs, key=lambda run: run[:2])
        first = min(run[0] for run in runs)
        if steps is not None:
            newest = nlargest(MAX_EXAMINED_RUNS, runs, key=lambda run: run[:2])
            steps[cause.id] = [failed_steps[id] for _, id, _ in newest if id in failed_steps]
        reason, parts = cut(failure.reason, MAX_REASON), to_builtins(failure.reason_parts)
        groups.append(failure_group(cause, len(runs), expected[cause], first, last, example, reason, parts))
    return {"failures": groups, "total": len(found)}


def operator_times(ended: Ended, request: OperatorTimes) -> Scan:
    """Return the operator timings of the successful and failed runs, all in one page."""
    page = TimesPage()
    packs = [pack for pack in ended.packs({}) if pack.time >= request.since]
    packed = (run for pack in packs for run in ended.runs_in(pack))
    for run in chain(ended.all(), packed):
        yield
        is_counted = run.start >= request.since and run.phase in (DONE, FAILED) and ended.has(run)
        if is_counted and (entry := ended.entry(run, late=True)):
            page.add(entry.detail)
    return dict(to_builtins(page))
