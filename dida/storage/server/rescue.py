"""The emergency backup of a storage node whose memory may hold the only good copy of its records."""

from __future__ import annotations

import os
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from twisted.logger import Logger

from dida.errors import UserError
from dida.storage.replication.state.replica_state import ReplicaState

DISCARDED_SUFFIX = ".discarded"
"""The file suffix for the backup of a state that was discarded after a partition.

It is not `.backup`, because a node with a corrupt log advises the user to restore `.backup` files.
"""

_log = Logger("dida.storage.rescue")


class StateCopy:
    """A node's state as it is now, which can be written later and from any thread. It shares the values' memory."""

    def __init__(self, state: ReplicaState, owner: dict[str, Any], now: float) -> None:
        """`owner` is the identity that the node's data directory has, or would have."""
        from dida.storage.disk.archive import copy_of, ledger_of  # a node without --data starts without SQLite

        self.node_id = state.context.me.id
        self._owner = owner
        self._recovered = copy_of(state, now)
        self.contents = ", ".join([f"{len(state.store):,} records", *ledger_of(state.store)])

    def write(self, name: str, directories: Sequence[Path]) -> Path:
        """Write a backup into the first usable directory, and return its path. Blocks, and raises UserError."""
        from dida.storage.disk.archive import save

        problems = []
        for directory in directories:
            try:
                file = Path(directory, name.replace(os.sep, "_")).absolute()
                save(self._recovered, self._owner, file)
            except (UserError, OSError) as problem:
                problems.append(str(problem))
            else:
                return file
        raise UserError("; ".join(problems))

    def log_saved(self, why: str, file: Path) -> None:
        """Log where the backup is, and how to use it."""
        text = "{why}; saved a backup of {contents}. To recover them: dida restore {file} NEW_DIRECTORY"
        _log.critical(text, why=why, contents=self.contents, file=shlex.quote(str(file)))


def usual_directories() -> list[Path]:
    """Return where a node tries to save a backup if it has no better place.

    The current directory comes first, and then a temporary one.
    """
    return [Path(), Path(os.environ.get("TMPDIR", "/var/tmp"))]  # noqa: S108


def rescue(state: ReplicaState, owner: dict[str, Any], why: str, now: float, *preferred: Path) -> None:
    """Write a backup into the first usable directory (`preferred`, current, temporary) and log where. It blocks."""
    me = state.context.me
    copy = StateCopy(state, owner, now)
    try:
        file = copy.write(f"{me.id}-{me.incarnation.partition(':')[2]}.backup", [*preferred, *usual_directories()])
    except UserError as problem:
        _log.critical("{why}, and a backup failed: {problem}", why=why, problem=problem)
    else:
        copy.log_saved(why, file)
