"""The note of `dida status` that the next start changes the storage's membership.

The command reads `dida.toml` itself, because the running system may be of a release that knows no such default.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec import structs

from dida.errors import DidaError
from dida.machine.project.config import CONFIG, Project, load
from dida.machine.project.files import StateFolder
from dida.machine.project.locate import read_state
from dida.machine.project.membership import defaults_to_majority
from dida.machine.project.state import running_pid

PENDING = (
    'the storage still uses membership "available", which can lose acknowledged tasks:'
    ' run dida down and dida up to switch to "majority"'
)


def membership_notes(nodes: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the note if these nodes run on this machine, and have yet to switch."""
    roots = {node["project"] for node in nodes if node.get("membership") == "available" and node.get("project")}
    for root in roots:
        with suppress(OSError, DidaError):  # the project may belong to another user, or be half edited
            if _would_start_with_majority(Path(root)):
                return [PENDING]
    return []


def _would_start_with_majority(root: Path) -> bool:
    folder = StateFolder.of_project(root).path
    state = read_state(folder)
    if state is None or not state.pcs or running_pid(folder) is None:
        return False
    if state.flags.keys() & {"memory", "local", "operators"}:
        return False

    flags = {name: value for name, value in state.flags.items() if name in Project.__struct_fields__}
    return defaults_to_majority(structs.replace(load(root / CONFIG, Project), **flags))
