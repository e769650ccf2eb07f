"""Makes a scheduler's data directory with a large archive, far sooner than real runs would."""

from __future__ import annotations

from pathlib import Path

from dida.chains.archived import entry_of
from dida.chains.records import Assignment, Step
from dida.chains.run_ids import computed
from dida.chains.run_view import Durable, RunView
from dida.disk.folder import DataFolder
from dida.disk.history import Archive
from dida.protocols.clock import time_of_day
from dida.wire.history import Entry

BATCH = 20_000


def order(number: int, start: float, parent: str = "") -> Entry:
    """Return the entry of a successful run with the tags `order=NUMBER` and `region=eu`."""
    run = RunView(
        computed(str(number), "", (), ""),
        round(start, 3),
        "done",
        "done",
        f"order {number}",
        [Assignment("ship", 0, "w1", "", 0)],
        [Step("ship", "w1", "shipped", 1.0, start)],
        durable=Durable("done", "default", parent=parent),
        tags={"order": str(number), "region": "eu"},
    )
    return entry_of(run, 0, start, keyed=False)


def fill(path: Path, scheduler: str, runs: int) -> None:
    """Archive so many orders, spread over the last 20 days, for a scheduler that is not running."""
    folder = DataFolder(str(path), "scheduler", scheduler)
    archive, span = Archive(folder.path, 30 * 86_400, 2**31), 20 * 86_400
    first = time_of_day() - span
    try:
        archive.open().execute("PRAGMA cache_size = -200000")
        for at in range(0, runs, BATCH):
            archive.put([order(number, first + span * number / runs) for number in range(at, min(runs, at + BATCH))])
    finally:
        archive.close()
        folder.close()
