"""The `[queues]` beside a worker's own code. It reports them with that code, so a new queue never lacks its limits."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from dida.errors import DidaError
from dida.machine.project.config import Project, load
from dida.machine.project.files import PROJECT_FILE
from dida.protocols.wire.durable import ChangeQueue
from dida.worker.runner.code.sources import Stamp, stamp_of


class ProjectQueues:
    """Follows the file of the worker's application, or else that of the `dida up` which has started the worker."""

    def __init__(self, config: str) -> None:
        self._config = config or os.environ.get(PROJECT_FILE, "")
        self._stamp: Stamp | None = None
        self._queues: tuple[ChangeQueue, ...] = ()

    def read(self) -> tuple[ChangeQueue, ...]:
        """Return the queues of the file, as it was when it was last valid."""
        with suppress(OSError, DidaError):  # the commands that apply the file say what is wrong with it
            if (stamp := stamp_of(os.stat(self._config))) != self._stamp:
                self._queues = _requests(load(Path(self._config), Project))
                self._stamp = stamp
        return self._queues


def _requests(project: Project) -> tuple[ChangeQueue, ...]:
    if not project.queues:
        return ()
    from dida.client.admin.declared import Declared  # slow to import

    return Declared(Project(queues=project.queues)).declaration.queues
