"""Determines from a project's files which running steps may finish when its system stops."""

from __future__ import annotations

from pathlib import Path

from dida.errors import UserError
from dida.machine.project.config import CONFIG, Project, load
from dida.machine.project.locate import SystemState
from dida.protocols.wire.defaults import defaults_of
from dida.protocols.wire.stops import Awaited


def awaited_by(folder: Path, state: SystemState) -> Awaited:
    """Return which kinds of running steps may finish when the system stops.

    `folder` is the project's `.dida` directory. A cluster waits for all steps. For one machine, the answer uses the
    current `dida.toml` if it is valid, since `dida restart` may have applied a change to it.
    """
    if state.fixed.get("[cluster]"):
        return Awaited.ALL
    if state.honours_drain is None or not state.pcs:  # an earlier release or a script has started it
        return Awaited.NONE
    try:
        project = load(folder.parent / CONFIG, Project)
    except UserError:
        return Awaited.DURABLE if state.honours_drain else Awaited.NONE
    app = None if project.operators or "operators" in state.flags else project.app
    return Awaited.DURABLE if defaults_of(app).stop_honours_drain else Awaited.NONE
