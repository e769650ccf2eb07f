"""Command-line filter options that accept one value, and warn when they are repeated."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import click

from dida.cli.connection import F
from dida.cli.output import warn


class _Filter(click.Option):
    def type_cast_value(self, ctx: click.Context, value: Any) -> Any:
        """Drop all values but the last before they are validated, as click does for an ordinary option."""
        if isinstance(value, list) and len(value) > 1:
            if not ctx.resilient_parsing:
                repeated = f"{self.opts[0]} was given {len(value)} times"
                warn(f"warning: {repeated}, but only the last one counts: run the command once for each")
            value = value[-1:]
        return super().type_cast_value(ctx, value)


def _only_value(context: click.Context, option: click.Parameter, values: Sequence[object]) -> object:
    return values[0] if values else None


def filter_option(*names: str, **settings: Any) -> Callable[[F], F]:
    """Return a `click.option` that warns if it is repeated. The command gets its last value, or None."""
    return click.option(*names, cls=_Filter, multiple=True, callback=_only_value, **settings)
