"""Copies the logs of a server's nodes to its standard output, where the platform collects them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from threading import Event, Thread

from dida.base.file_modes import PRIVATE_DIRECTORY
from dida.base.ownership import make_directory
from dida.machine.pcs.output_polling import CONSOLE_INTERVAL
from dida.machine.pcs.processes import OutputFile
from dida.supervisor.reporter import Reporter

FLUSH_TIMEOUT = 2.0


@contextmanager
def relaying_logs(logs: Path, ids: Iterable[str], reporter: Reporter) -> Iterator[None]:
    """Print what these nodes log while the block runs. They write to files, so a slow reader blocks none of them."""
    ended = Event()

    def show(id: str, line: bytes) -> None:
        text = line.decode(errors="backslashreplace")
        reporter.say(text if text.startswith("{") else f"{id} | {text}")  # A JSON line names its node.

    def follow() -> None:
        is_last = False
        while not is_last:
            is_last = ended.wait(CONSOLE_INTERVAL)
            for file in files:
                file.poll()
        for file in files:
            file.close()

    make_directory(logs, PRIVATE_DIRECTORY)
    files = [OutputFile(str(logs / f"{id}.log"), partial(show, id)) for id in ids]
    for file in files:
        file.begin().close()
    thread = Thread(target=follow, name="logs", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join(FLUSH_TIMEOUT)
