"""Reads a machine's cluster membership from its files. `dida.machine.cluster.standing` decides what that allows."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from attrs import evolve

from dida.errors import UserError
from dida.machine.cluster import standing
from dida.machine.cluster.folder import MachineFolder
from dida.machine.cluster.generations import Generations
from dida.machine.cluster.standing import Action, Facts, Standing
from dida.machine.project.files import StateFolder
from dida.storage.disk.folder import storage_folders
from dida.supervisor import founding
from dida.supervisor.settings import settings


def require(folder: Path, action: Action) -> Facts:
    """Return the machine's facts, or raise DidaError if it may not take the action.

    `folder` is a project's `.dida`, or the directory of a client's profile.
    """
    facts = facts_for(folder, action)
    standing.require(facts, action)
    return facts


def facts_for(folder: Path, action: Action) -> Facts:
    """Return the membership facts stored in `folder`. Raises UserError if a file that `action` needs is damaged."""
    state = StateFolder(folder)
    facts = Facts(
        is_recovering=state.recovering.exists(),
        join_marker=str(state.joining) if state.joining.exists() else "",
        leave_marker=str(state.left) if state.left.exists() else "",
    )
    try:
        machine = MachineFolder(state.membership).read()
    except UserError:
        if action is Action.RECOVER_FROM_BACKUP or facts.is_recovering:
            return facts
        raise
    if machine is None:
        return facts
    facts = evolve(
        facts, role=machine.role, name=machine.name, servers=machine.settings.servers, is_revoked=machine.removed
    )
    generations = Generations(state.membership)
    try:
        return evolve(facts, recovered_on=generations.highest().server) if generations.is_behind() else facts
    except UserError:
        if machine.role == "server" and action in (Action.UP, Action.KEEP_RUNNING):  # it may have been superseded
            raise
        return facts


def require_startable(folder: Path, flags: Mapping[str, Any], has_script: bool) -> None:
    """Raise DidaError unless `dida up` may start with these flags in the project whose `.dida` is `folder`."""
    if flags.get("local"):
        is_marked = "data" in flags and Path(flags["data"], founding.MARKER).expanduser().exists()
        standing.require(evolve(facts_for(folder, Action.UP_LOCAL), has_cluster_data=is_marked), Action.UP_LOCAL)
        return
    facts = facts_for(folder, Action.UP)
    if standing.standing_of(facts) is Standing.LEFT:
        facts = evolve(facts, has_own_system=has_script or "memory" in flags or _has_own_records(flags))
    standing.require(facts, Action.UP)


def _has_own_records(flags: Mapping[str, Any]) -> bool:
    """Return True if the project's data directory has records that belong to no cluster."""
    data = settings({name: value for name, value in flags.items() if name == "data"}).data
    return data is not None and bool(storage_folders(Path(data))) and not Path(data, founding.MARKER).exists()
