"""Keeps each limit in the documentation equal to its constant.

A figure names its source in a comment that follows it. `python -m tools.manual.tables` then writes the number, in the
unit that the page has chosen:

    1,000<!--scheduler.server.workers.MAX_WORKERS-->      a constant, by its path below `dida`
    120 s<!--scheduler:run-deadline-->                    the default of a node's option
    2 GiB<!--scheduler:history-size*MiB-->                a value that is not in seconds or bytes, times its unit
    5,000<!--functions.flows.replay.MAX_OPEN_WAITS*0.5-->       a value times a number, or times another constant
"""

from __future__ import annotations

import re
from importlib import import_module
from pkgutil import resolve_name

SECONDS = {"ms": 0.001, "s": 1, "second": 1, "minute": 60, "hour": 3600, "day": 86_400, "year": 365 * 86_400}
BYTES = {"byte": 1, "kB": 1000, "MB": 10**6, "KiB": 2**10, "MiB": 2**20, "GiB": 2**30}
UNITS = SECONDS | BYTES | {"%": 0.01}
FIGURE = re.compile(rf"\d[\d,.]*( ?({'|'.join(UNITS)})s?)?<!--([\w.:-]+)(?:\*([\w.]+))?-->")


def value_of(source: str) -> float:
    """Return a constant, or the default of an option."""
    node, _, option = source.partition(":")
    if option:
        return float(import_module(f"dida.services.{node}").Options()[option])
    return float(resolve_name(f"dida.{source}"))


def factor_of(text: str) -> float:
    """Return what a unit, a number or a constant stands for."""
    return UNITS.get(text) or (float(text) if text[0].isdigit() else value_of(text))


def with_figures(text: str) -> str:
    """Return a page with the figures that the code has now."""

    def figure(match: re.Match[str]) -> str:
        _, unit, source, factor = match.groups(default="")
        number = value_of(source) * factor_of(factor or "1") / UNITS.get(unit, 1)
        return f"{number:,.10g}{match[0].lstrip('0123456789,.')}"

    return FIGURE.sub(figure, text)
