"""Command-line filter options that accept one value, and refuse to be repeated."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import click

from dida.cli.connection import F


def _only_value(context: click.Context, option: click.Parameter, values: Sequence[object]) -> object:
    if len(values) > 1 and not context.resilient_parsing:
        raise click.UsageError(
            f"{option.opts[0]} was given {len(values)} times: run the command once for each", context
        )
    return values[0] if values else None


def filter_option(*names: str, **settings: Any) -> Callable[[F], F]:
    """Return a `click.option` that is a usage error if it is repeated. The command gets its value, or None."""
    return click.option(*names, multiple=True, callback=_only_value, **settings)
