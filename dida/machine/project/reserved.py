"""The `[workers.NAME]` tables of `dida.toml`. Each adds a worker that is reserved for some queues."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from dida.errors import UserError, shown
from dida.machine.project.config import Project
from dida.protocols.wire.reservation import parse_queues

MAX_WORKERS = 99
"""The most workers of one machine."""


def reserved_workers(project: Project, file: str) -> dict[str, dict[str, Any]]:
    """Return the options of each reserved worker by name, with those inherited from `[worker]`. Raises UserError."""
    if project.all_workers > MAX_WORKERS:
        raise UserError(f"{file}: a machine can have {MAX_WORKERS} workers, with the reserved ones: lower worker-nodes")
    tables = {}
    for name, table in project.workers.items():
        if not isinstance(table, dict):
            advice = "put it under [worker] for all workers, or under [workers.NAME] for a reserved one"
            raise UserError(f"{file} [workers]: {name} is not a table: {advice}")
        if not re.fullmatch(r"[\w-]+", name):
            raise UserError(f"{file} [workers]: invalid name {shown(name)}: use letters, digits, _ and -")
        tables[name] = _with_hyphens(project.worker) | _with_hyphens(table)
        if not tables[name].get("queues"):
            raise UserError(f'{file} [workers.{name}]: name the queues that it is reserved for: queues = ["{name}"]')
    return tables


def reserved_queues(project: Project, file: str) -> dict[str, str]:
    """Return the queues that have reserved workers, each with the heading of its table in `dida.toml`.

    If several tables name a queue, the first table is used. Raises UserError.
    """
    tables = {f"[workers.{name}]": table for name, table in reserved_workers(project, file).items()}
    found: dict[str, str] = {}
    for heading, table in {"[worker]": project.worker, **tables}.items():
        given = table.get("queues", [])
        try:
            for text in given if isinstance(given, list) else [given]:
                found = dict.fromkeys(parse_queues(str(text)), heading) | found
        except UserError as problem:
            raise UserError(f"{file} {heading}: {problem}") from None
    return found


def _with_hyphens(table: Mapping[str, Any]) -> dict[str, Any]:
    return {key.replace("_", "-"): value for key, value in table.items()}
