"""The `[queues]` beside a worker's own code. It reports them with that code, so a new queue never lacks its limits."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from dida.errors import DidaError
from dida.machine.project.config import Project, load
from dida.machine.project.files import PROJECT_FILE
from dida.protocols.wire.durable import ChangeQueue


class ProjectQueues:
    """Reads the file of the worker's application, or else that of the `dida up` which has started the worker.

    It does so only when the code has other tasks or queues than before. Saving the file alone must change no queue.
    """

    def __init__(self, config: str) -> None:
        self._config = config or os.environ.get(PROJECT_FILE, "")
        self._names: tuple[frozenset[str], frozenset[str]] | None = None
        self._queues: tuple[ChangeQueue, ...] = ()

    def for_code(self, operators: Iterable[str], queues: Iterable[str]) -> tuple[ChangeQueue, ...]:
        """Return the queues that came with the code that has these names. An invalid file changes nothing."""
        names = frozenset(operators), frozenset(queues)
        if names != self._names:
            self._names = names
            with suppress(OSError, DidaError):  # the commands that apply the file say what is wrong with it
                self._queues = _requests(load(Path(self._config), Project)) if self._config else ()
        return self._queues


def _requests(project: Project) -> tuple[ChangeQueue, ...]:
    if not project.queues:
        return ()
    from dida.client.admin.declared import Declared  # slow to import

    return Declared(Project(queues=project.queues)).declaration.queues
