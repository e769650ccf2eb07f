"""`dida retry`: continue or redo one run, or all that match a filter."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import cache
from itertools import islice
from typing import TYPE_CHECKING, Any

import click

from dida.base.text import escape_controls
from dida.cli.connection import asks, system
from dida.cli.output import emit, warn
from dida.cli.runs import (
    FAILED,
    all_pages,
    emit_runs,
    follow,
    run_named,
    selection,
    wait_for,
    with_filters,
    with_waiting,
)
from dida.errors import BadRequest, NoSuchRun

if TYPE_CHECKING:
    from dida.client.results import RedoInfo, RunInfo
    from dida.client.sync import Client, Run


@click.command()
@click.argument("run", required=False)
@click.option(
    "--fresh",
    is_flag=True,
    help="run the failed step from its start, which may repeat its writes; a flow keeps its successful calls",
)
@click.option(
    "--continue", "continue_", is_flag=True, help="resume a flow at its failed call even if it has cleaned up"
)
@click.option(
    "--redo",
    multiple=True,
    metavar="TASK",
    help="also repeat a flow's calls of this task, in RUN or in the open and failed flows that match; repeatable",
)
@click.option(
    "--signals",
    type=click.Choice(["keep", "drop"]),
    help="with --redo: keep or drop the signals that have arrived since",
)
@click.option(
    "--waits", type=click.Choice(["keep"]), help="with --redo: let the time count that has passed in later waits"
)
@click.option("--failed", is_flag=True, help="retry all failed runs that match the filters, oldest first")
@click.option(
    "--dry-run", is_flag=True, help="only list the runs that would be retried, or the calls that would be redone"
)
@with_filters
@click.option("--limit", type=click.IntRange(1), help="without RUN: only the newest N runs")
@with_waiting
@asks
def retry(
    run: str | None,
    fresh: bool,
    continue_: bool,
    redo: tuple[str, ...],
    signals: str | None,
    waits: str | None,
    failed: bool,
    dry_run: bool,
    phase: str | None,
    limit: int | None,
    detach: bool,
    timeout: float | None,
    url: str | None,
    form: str,
    **filters: Any,
) -> None:
    """Continue a failed run at its failed step (verb: retry)."""
    given = {name for name, value in {**filters, "phase": phase}.items() if value or value is False}
    if (run and failed) or not (run or failed or (redo and given)):
        raise click.UsageError("expected either RUN or --failed, or --redo with a filter")
    if fresh and continue_:
        raise click.UsageError("--fresh and --continue are mutually exclusive")
    if (signals or waits) and not redo:
        raise click.UsageError(f"{'--signals' if signals else '--waits'} needs --redo")
    if dry_run and not (failed or redo):
        raise click.UsageError("--dry-run needs --failed or --redo")
    if run and (limit or given - ({"version"} if redo else set())):
        raise click.UsageError("the filters need --failed or --redo, without RUN")
    if failed and phase not in (None, "failed", "cancelled", "parked"):
        advice = "leave out --failed" if redo else "change --phase"
        raise click.UsageError(f"only failed, cancelled and parked runs can be retried in bulk: {advice}")

    options: dict[str, Any] = {"fresh": fresh, "continue_": continue_}
    if redo:
        options |= {"redo": redo, "signals": signals, "waits": waits, "version": filters["version"]}
    with system(url) as connected:
        d = connected.options(wait_parked=False)
        if run is not None:
            _retry_one(d.find(run_named(d, run)), options, dry_run, detach, timeout, form)
            return

        if failed:
            phase = phase or "failed"
        filters |= {"phase": phase, "expected": bool(filters["expected"])}
        found = _matching_workflows(d, filters, phase)[:limit] if redo else _matching(d, filters, limit)
        if not dry_run:
            _retry_all(d, found[::-1], options, detach, timeout, form)
        elif redo:
            _emit_plans(form, [plan for _, plan in _accepted(d, found, options)])
        else:
            emit_runs(form, {"runs": [each for each, _ in _accepted(d, found, options)]})


def _retry_one(
    run: Run, options: dict[str, Any], dry_run: bool, detach: bool, timeout: float | None, form: str
) -> None:
    if dry_run:
        _emit_plans(form, [run.check_retry(**options)])
    elif _is_already_redone(run, options):
        warn(f"run {run.id} is unchanged, because other versions have executed all those calls", "")
    else:
        follow(run.retry(**options), detach, timeout, form)


def _is_already_redone(run: Run, options: dict[str, Any]) -> bool:
    """Return True if `--version` leaves no call to redo. Raises BadRequest if the redo would be refused."""
    plan = run.check_retry(**options) if "redo" in options else None
    if plan is None:
        return False
    _warn_of_children(plan)
    return not plan.redone_total


def _warn_of_children(plan: RedoInfo) -> None:
    if names := dict.fromkeys(call["operator"] for call in plan.inside):
        advice = " ".join(f"--redo {name}" for name in names)
        warn(f"run {plan.run} has such a call inside a successful child workflow too: to redo that, add {advice}")


def _matching_workflows(d: Client, filters: dict[str, Any], phase: str | None) -> list[RunInfo]:
    """Return the open and failed outermost workflows that match, or that have a call which does, newest first.

    Cancelled ones count only if the filters ask for that phase.
    """
    from dida.client.results import RunInfo

    @cache
    def outermost(id: str) -> RunInfo | None:
        try:
            status = d.find(id).status()
        except NoSuchRun:
            return None
        return outermost(status.parent) if status.parent else RunInfo(status)

    state = filters["state"]
    choices = [{}] if phase or state else [{"state": "going on"}, {"phase": "failed"}]
    matches = [run for choice in choices for run in all_pages(d, selection(**filters | choice))]
    listed = {run.run: run for run in matches}
    found, archived = {}, []
    for match in matches:
        run = listed.get(match.parent) if match.parent else match
        if match.parent and (run is None or run.parent):
            run = outermost(match.parent)
        if run is None or not run.flow or run.phase == "done":
            continue
        if not _has_wanted_phase(run, phase, state):
            continue
        if run.archived:
            archived.append(run.run)
        else:
            found[run.run] = run
    _warn_of_archived(archived)
    return sorted(found.values(), key=lambda run: run.start, reverse=True)


def _has_wanted_phase(workflow: RunInfo, phase: str | None, state: str | None) -> bool:
    """Return True if a redo is meant for a workflow that is not done. Only one of its calls may match the filters."""
    if phase in ("failed", "cancelled"):
        return workflow.phase == phase
    if state == "failed":
        return workflow.phase == "failed"
    return workflow.phase != "cancelled"


def _warn_of_archived(runs: list[str]) -> None:
    if runs:
        warn(f"archived runs, such as {runs[0]}, are too old to retry and are left out: start them again")


def _matching(d: Client, filters: dict[str, Any], limit: int | None) -> list[RunInfo]:
    archived: list[str] = []

    @cache
    def compensations(flow: str) -> list[str]:
        try:
            return d.find(flow).status().failed_compensations or []
        except NoSuchRun:
            return []

    def can_be_retried(run: RunInfo) -> bool:
        """Return True if a run can be retried by itself.

        An archived run cannot. A flow's call is retried through its flow, unless it is parked or a failed compensation.
        """
        if run.archived:
            archived.append(run.run)
            return False
        return not run.parent or run.phase == "parked" or run.run in compensations(run.parent)

    found = list(islice(filter(can_be_retried, all_pages(d, selection(**filters))), limit))
    _warn_of_archived(archived)
    retried_with_flow = {id for run in found for id in run.failed_compensations or ()}
    return [run for run in found if run.run not in retried_with_flow]


def _accepted(d: Client, runs: list[RunInfo], options: dict[str, Any]) -> Iterator[tuple[RunInfo, RedoInfo | None]]:
    """Yield each run whose retry would be accepted, with what it would redo. Print the reasons for the others."""
    for run in runs:
        try:
            yield run, d.find(run.run).check_retry(**options)
        except (BadRequest, NoSuchRun) as problem:
            warn(f"{run.run} would be refused: {problem.words[-1]}")


def _emit_plans(form: str, found: list[RedoInfo | None]) -> None:
    plans = [plan for plan in found if plan is not None]
    lines = [line for plan in plans for line in _plan_lines(plan)]
    emit(form, {"runs": plans}, lambda page: lines, [plan.run for plan in plans], "runs")
    for plan in plans:
        _warn_of_children(plan)


def _plan_lines(plan: RedoInfo) -> Iterator[str]:
    yield plan.run if plan.redone_total else f"{plan.run}  unchanged"
    parts = (
        ("redone", plan.redone, plan.redone_total),
        ("again if its input changes", plan.later, plan.later_total),
        ("may run at once, since its wait is not repeated", plan.at_once, plan.at_once_total),
    )
    for fate, calls, total in parts:
        yield from (f"  {call['run']}  {escape_controls(call['operator'])}: {fate}" for call in calls)
        if total > len(calls):
            yield f"  and {total - len(calls):,} more"
    if plan.dropped_signals:
        yield f"  signals to drop: {plan.dropped_signals:,}"


def _retry_all(
    d: Client, runs: list[RunInfo], options: dict[str, Any], detach: bool, timeout: float | None, form: str
) -> None:
    """Retry or redo runs, and go on after a refusal. Wait for all but the redone workflows that were open."""
    from dida.console.reasons import exception_first
    from dida.console.tables import counted
    from dida.process.clock import monotonic
    from dida.protocols.wire.run_reports import read_report

    started: list[Run] = []
    awaited: list[Run] = []
    results: dict[str, dict[str, str]] = {}
    reason_parts = {}
    try:
        for info in runs:
            run, is_open = d.find(info.run), "redo" in options and info.state == "going on"
            try:
                if _is_already_redone(run, options):
                    continue
                started.append(run.retry(**options))
            except (BadRequest, NoSuchRun) as problem:
                state, phase = (info.state, info.phase) if is_open else ("failed", "failed")
                results[run.id] = {"state": state, "phase": phase, "reason": problem.words[-1]}
                continue
            results[run.id] = {"state": "going on", "phase": "running" if is_open else "queued"}
            if not is_open:
                awaited.append(run)
        ends = monotonic() + (timeout or 0)
        for run in () if detach else awaited:
            shown = wait_for(run, timeout and round(max(0.0, ends - monotonic()), 1)).shown
            results[run.id] = {name: shown[name] for name in ("state", "phase", "output", "reason") if name in shown}
            reason_parts[run.id] = read_report(shown).reason_parts
    finally:  # an interrupted command still reports what it has done
        rows = [{"run": id, **result} for id, result in results.items()]
        accepted = {run.id for run in started}
        lines = [
            f"{id}  {read_report(result).phase if id in accepted else 'refused'}" for id, result in results.items()
        ]
        emit(form, {"runs": rows}, lambda page: lines, [run.id for run in started], "runs")
        failures = [row for row in rows if "reason" in row]
        for row in failures:
            warn(f"{row['run']}: {exception_first(row['reason'], reason_parts.get(row['run']))}")
        warn(f"retried {len(started)} of {counted(len(runs), 'run')}, {len(failures) or 'none'} failed", "")
    if len(started) > len(awaited):
        warn("open workflows are replayed meanwhile: dida runs --phase parked lists any that cannot go on", "")
    if skipped := len(runs) - len(rows):
        warn(f"skipped {counted(skipped, 'run')}, whose calls other versions have executed", "")
    if failures:
        sys.exit(FAILED)
