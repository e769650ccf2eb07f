"""Records on disk the time at which a storage node last served, which shows how old a surviving node's records are."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Thread

from dida.base.file_modes import PRIVATE_FILE
from dida.base.ownership import make_empty_file

TOUCH_INTERVAL_SECONDS = 1.0


class ServedMark:
    """Periodically touches a file while the node is serving. It does so in a thread, since the disk may hang."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._due = 0.0
        self._thread: Thread | None = None

    def tick(self, is_serving: Callable[[], bool], now: float) -> None:
        """Touch the file in the data directory if that is due."""
        if now < self._due:
            return
        self._due = now + TOUCH_INTERVAL_SECONDS
        if is_serving() and not (self._thread and self._thread.is_alive()):
            self._thread = Thread(target=_touch, args=(self._folder,), daemon=True)
            with suppress(RuntimeError):  # there are no threads left
                self._thread.start()


def _touch(folder: Path) -> None:
    with suppress(OSError):  # the log reports what is wrong with the disk
        from dida.storage.disk.folder import SERVED  # not every node needs that package

        make_empty_file(folder / SERVED, PRIVATE_FILE)
        os.utime(folder / SERVED)  # not every file system counts truncating an empty file as a change
