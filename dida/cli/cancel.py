"""`dida cancel`: stop runs by their ids, or all open runs that match a filter."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Any

import click

from dida.cli.connection import asks, system
from dida.cli.output import emit, is_terminal, warn
from dida.cli.runs import FAILED, all_pages, emit_runs, selection, whole_id, with_filters, with_key
from dida.client.results import RunStatus
from dida.errors import NO_SUCH_RUN, BadRequest, DidaError, NoSuchRun

if TYPE_CHECKING:
    from dida.cli.cancel_plan import CancellationPlan
    from dida.client.results import RunInfo
    from dida.client.sync import Client, Run
    from dida.protocols.wire.runs import ListRuns

ENDED = ("done", "failed", "cancelled")


@click.command()
@click.argument("runs", nargs=-1, metavar="[RUN]...")
@with_filters
@with_key
@click.option("--dry-run", is_flag=True, help="with a filter: only list the runs that would be cancelled")
@asks
def cancel(runs: tuple[str, ...], dry_run: bool, phase: str | None, url: str | None, form: str, **filters: Any) -> None:
    """Cancel runs, by their ids or by filters; their writes remain (verb: cancel)."""
    from dida.cli.cancel_plan import plan_cancellation

    has_filter = bool(phase) or any(value for name, value in filters.items() if name != "expected")
    if has_filter == bool(runs):
        raise click.UsageError("expected either the ids of runs or a filter, such as --tag map=KEY")
    if runs and dry_run:
        raise click.UsageError("--dry-run needs a filter: dida show RUN shows a single run")
    if filters["state"] in ENDED or phase in ENDED or filters["cause"]:
        raise click.UsageError("only open runs can be cancelled: change --state, --phase or --cause")

    if runs:
        with system(url) as d:
            _cancel_by_id(d, runs, form)
        return
    request = selection(**filters | {"state": "going on", "phase": phase})
    with system(url) as d:
        # All are listed first, so a sender that replaces cancelled runs cannot keep the command going.
        found = list(all_pages(d, request))
        plan = plan_cancellation(found, partial(_status, d), are_named=bool(request.operator or request.key))
        for warning in plan.warnings():
            warn(warning)
        if dry_run:
            emit_runs(form, {"runs": plan.runs})
        else:
            is_any_refused = _cancel_all(d, plan.runs, form)
            _await_skipped(d, plan, request)
            if is_any_refused:
                sys.exit(FAILED)


def _await_skipped(d: Client, plan: CancellationPlan, request: ListRuns) -> None:
    """Wait briefly for the cancelled workflows to cancel their calls that match the filter.

    If a workflow has not noticed its cancellation by then, those calls are cancelled directly. A warning reports any
    that remain.
    """
    from dida.console.cancellation import CANCEL_WAIT
    from dida.console.tables import counted
    from dida.process.clock import monotonic, sleep

    calls = set(plan.skipped)
    ends = monotonic() + CANCEL_WAIT
    while calls and monotonic() < ends:
        sleep(CANCEL_WAIT / 10)
        calls.intersection_update(each.run for each in all_pages(d, request))

    for run in plan.stranded(sorted(calls), cache(partial(_status, d))):
        with suppress(NoSuchRun, BadRequest):
            d.find(run).cancel()
            calls.discard(run)
    if calls:
        warn(f"the cancelled workflows have not yet stopped {counted(len(calls), 'call')}, such as {min(calls)}")


def _status(d: Client, run: str) -> RunStatus:
    try:
        return d.find(run).status()
    except NoSuchRun:
        return RunStatus()


def _cancel_all(d: Client, runs: list[RunInfo], form: str) -> bool:
    """Cancel the runs and print the result. Return True if any was refused."""
    from dida.client.lowlevel import cancel_all
    from dida.console.tables import counted

    done: dict[str, bool] = {}
    refusals: list[str] = []
    try:
        with _progress(len(runs)) as advance:
            for results in cancel_all(d, runs):
                for run, result in results.items():
                    if isinstance(result, BadRequest):
                        refusals.append(f"{run}: {result.words[-1]}")
                    else:
                        done[run] = result
                advance(len(results))
    finally:  # an interrupted command still reports what it has done
        for refusal in refusals:
            warn(refusal)
        cancelled = [run for run, is_accepted in done.items() if is_accepted]
        compensating = sum(1 for each in runs if each.phase == "compensating" and done.get(each.run))
        line = f"cancelled {counted(len(cancelled) - compensating, 'run')}"
        if compensating == 1:
            line += "; 1 was already compensating, and goes on with that"
        elif compensating:
            line += f"; {compensating} were already compensating, and go on with that"
        if len(cancelled) < len(done):
            line += f"; {len(done) - len(cancelled)} had ended meanwhile"
        emit(form, {"cancelled": done}, lambda page: [line], cancelled)
    return bool(refusals)


@contextmanager
def _progress(total: int) -> Iterator[Callable[[int], None]]:
    """Yield a function that advances a progress bar, which is shown only on a terminal."""
    if not total or not is_terminal(sys.stderr):
        yield lambda count: None
        return
    with click.progressbar(length=total, label="cancelling", file=sys.stderr, show_pos=True) as bar:
        yield bar.update


def _cancel_by_id(d: Client, runs: tuple[str, ...], form: str) -> None:
    from dida.console.cancellation import CANCEL_WAIT
    from dida.process.clock import monotonic

    done: dict[str, bool] = {}
    unknown: list[DidaError] = []
    for run in [whole_id(d, each) for each in runs]:
        try:
            done[run] = d.find(run).cancel()
        except DidaError as problem:
            if problem.code != NO_SUCH_RUN:
                raise
            unknown.append(problem)
    ends = monotonic() + CANCEL_WAIT
    lines = [
        _cancellation(d.find(run), max(0.0, ends - monotonic())) if accepted else f"run {run} had already ended"
        for run, accepted in (done.items() if form == "table" else ())
    ]
    emit(form, {"cancelled": done}, lambda page: lines, [run for run, ended in done.items() if ended])
    if unknown:
        raise DidaError(NO_SUCH_RUN, ", ".join(problem.words[0] for problem in unknown), *unknown[0].words[1:])


def _cancellation(run: Run, wait: float) -> str:
    """Wait up to `wait` seconds for a cancelled run to finish, and return a line about its state."""
    from dida.console.cancellation import ended, requested
    from dida.protocols.wire.runs import final_phase

    try:
        outcome = run.outcome(wait, fetch=False)
    except DidaError as problem:
        return requested(run.id, problem)
    return ended(run.id, final_phase(outcome.state, outcome.reason))
