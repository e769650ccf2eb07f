"""The results: rows of a table for people, and the raw data with machine, versions and commit."""

from __future__ import annotations

import importlib.metadata
import json
import os
import platform
import statistics
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import attrs
from attrs import field, frozen

from tools.harness.nodes import commit

WIDTHS = (42, 12, 30, 6)
"""Characters of the columns: what, DIDA, beside, ratio; the target follows."""
TOLERANCE = 0.1
"""Ratios vary between runs, so one that is within this share of its target counts as met."""
PACKAGES = ("twisted", "attrs", "msgspec", "mmh3", "zope.interface")


@frozen
class Figure:
    """A number and its unit; `values` are what it is the median of."""

    value: float
    unit: str
    values: tuple[float, ...] = ()

    @classmethod
    def median(cls, values: Sequence[float], unit: str) -> Figure:
        """Return the median of some turns."""
        return cls(statistics.median(values), unit, tuple(values))

    def __str__(self) -> str:
        number = f"{self.value:,.0f}" if self.value >= 100 else f"{self.value:.3g}"
        return f"{number} {self.unit}".rstrip()


@frozen
class Target:
    """A target: a figure, or a ratio to another system, at least or at most."""

    limit: float
    least: bool
    ratio: bool
    unit: str = ""

    def __str__(self) -> str:
        return f"{'≥' if self.least else '≤'} {self.limit:g}{' ' + self.unit if self.unit else ''}"

    def reached(self, value: float) -> bool:
        """Return True if the figure, or the ratio, is as it should be."""
        margin = TOLERANCE * self.limit if self.ratio else 0
        return value >= self.limit - margin if self.least else value <= self.limit + margin


@frozen
class Beside:
    """The figure of another system, measured in this run.

    `target`: for the ratio to it, if that is not the target of the row.
    """

    who: str
    figure: Figure
    target: Target | None = None


@frozen(kw_only=True)
class Row:
    """One measurement."""

    group: str
    what: str
    dida: Figure
    beside: tuple[Beside, ...] = ()
    target: Target | None = None
    more: str = ""
    """Further text, on a separate line."""
    raw: dict[str, Any] = field(factory=dict)

    @property
    def ratio(self) -> float | None:
        """DIDA's figure relative to the first other system."""
        return self.dida.value / self.beside[0].figure.value if self.beside else None

    @property
    def reached(self) -> bool | None:
        """True if the target is reached; None if there is none."""
        verdicts = [
            each.target.reached(self.dida.value / each.figure.value) for each in self.beside if each.target is not None
        ]
        if self.target is not None:
            value = self.ratio if self.target.ratio else self.dida.value
            verdicts.append(value is not None and self.target.reached(value))
        return all(verdicts) if verdicts else None

    def lines(self) -> list[str]:
        """Return the row, and a line for each further system."""
        first = self.beside[0] if self.beside else None
        value = self.ratio if self.target is not None and self.target.ratio else self.dida.value
        verdict = _verdict(self.target, value) or (self._verdict_of(first) if first is not None else "")
        lines = [_columns(self.what, str(self.dida), *_said(first, self.dida), verdict)]
        lines += [_columns("", "", *_said(other, self.dida), self._verdict_of(other)) for other in self.beside[1:]]
        if self.more:
            lines.append(f"  {self.more}")
        return lines

    def _verdict_of(self, other: Beside) -> str:
        return _verdict(other.target, self.dida.value / other.figure.value)


def _verdict(target: Target | None, value: float | None) -> str:
    """Return a target, and whether that value reaches it; empty without a target."""
    if target is None:
        return ""
    if value is None or not target.reached(value):
        return f"{target}  NO"
    is_met = value >= target.limit if target.least else value <= target.limit
    return f"{target}  {'yes' if is_met else 'near'}"


def _said(beside: Beside | None, dida: Figure) -> tuple[str, str]:
    if beside is None:
        return "", ""
    ratio = dida.value / beside.figure.value
    return f"{beside.who} {beside.figure}", f"{ratio:.2f}" if ratio < 100 else f"{ratio:.0f}"


def _columns(what: str, dida: str, beside: str, ratio: str, target: str) -> str:
    a, b, c, d = WIDTHS
    return f"{what:{a}}{dida:>{b}}  {beside:{c}}{ratio:>{d}}  {target}".rstrip()


def heading() -> str:
    """The names of the columns."""
    return _columns("what", "DIDA", "beside", "ratio", "target")


def table(rows: Iterable[Row]) -> str:
    """The rows, aligned, some 100 columns wide."""
    return "\n".join(line for row in rows for line in row.lines())


def machine() -> dict[str, Any]:
    """Return the machine, and the versions of what was used."""
    model = next((line for line in _text("/proc/cpuinfo").splitlines() if line.startswith("model name")), "")
    memory = next((line for line in _text("/proc/meminfo").splitlines() if line.startswith("MemTotal")), "")
    return {
        "date": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        "cpu": model.partition(": ")[2],
        "cores": len(os.sched_getaffinity(0)),
        "memory": memory.partition(":")[2].strip(),
        "load_average": os.getloadavg(),
        "system": platform.platform(),
        "python": platform.python_version(),
        "packages": {name: importlib.metadata.version(name) for name in PACKAGES},
        "commit": commit(),
    }


def _text(path: str) -> str:
    try:
        return Path(path).read_text()
    except OSError:
        return ""


def raw(rows: Iterable[Row], notes: Sequence[str], begun: dict[str, Any]) -> dict[str, Any]:
    """Return the content of the JSON file; `begun` is the machine when it began."""
    said = [{**attrs.asdict(row), "ratio": row.ratio, "reached": row.reached} for row in rows]
    return {"machine": begun, "load_average_at_end": os.getloadavg(), "rows": said, "notes": list(notes)}


def save(path: Path, found: Any) -> None:
    """Write JSON for people and programs."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(found, indent=1, ensure_ascii=False) + "\n")
