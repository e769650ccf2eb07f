"""`dida failures`: the failed runs, grouped by their causes."""

from __future__ import annotations

from typing import Any

import click

from dida.cli.connection import asks, system
from dida.cli.output import emit, warn
from dida.cli.runs import selection, with_history_filters


@click.command()
@with_history_filters
@asks
def failures(url: str | None, form: str, **filters: Any) -> None:
    """Group the failed runs by cause, commonest first (verb: failures)."""
    from dida.client.sync import failure_groups
    from dida.console.figures import failures_table

    request = selection(state=None, **filters)
    with system(url) as d:
        found = failure_groups(d, request)
    groups = found["failures"]
    ids = [group["cause"] for group in groups]
    emit(form, found, lambda page: failures_table(groups, page) if groups else ["  none"], ids, "failures")
    if found["total"] > len(groups):
        warn(f"these are {len(groups)} of {found['total']} causes: narrow the list with --since or --task")
