"""The schedules of the project under test. They are run on demand, but never created."""

from __future__ import annotations

from pathlib import Path

from dida.client.admin.declared import Declared
from dida.errors import UserError
from dida.machine.project.config import Project, project_around
from dida.protocols.wire.durable import ChangeSchedule
from dida.testing.app import app_for


def declared_schedule(folder: str, name: str) -> ChangeSchedule:
    """Return the named schedule from `dida.toml`, or from Celery's beat entries. Raises UserError."""
    tables = project_around(Path(folder)).schedules
    if name in tables:
        return Declared(Project(schedules={name: tables[name]})).schedule(name)

    app = app_for(folder)
    periodic = app.manifest().periodic if app else None
    entries = {each.name: each for each in periodic.schedules} if periodic else {}
    if name not in entries:
        known = ", ".join(sorted({*tables, *entries})) or "none"
        raise UserError(f"there is no schedule {name}: the project declares {known}, and set_schedule creates others")
    return entries[name]
