"""The log of a node on disk, with the process that writes it."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred

from dida.protocols.replication.views import Member
from dida.storage.disk.folder import DataFolder
from dida.storage.disk.log import read
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.entries import Forgotten
from dida.storage.replication.base.outputs import Persist
from dida.storage.server.disk_log import DiskLog

pytestmark = pytest.mark.system


@pytest_twisted.ensureDeferred
async def test_entries_that_nobody_waits_for(tmp_path: Path) -> None:
    """They are synced as one, soon after, or with the first that somebody waits for; or when the node stops."""
    from twisted.internet import reactor

    path = tmp_path / "data"
    log = DiskLog(reactor, DataFolder(str(path), "storage", "s1", replica=1, cluster="dida"))
    log.recover(Config(), Member("1:a", 1, "s1", "http://localhost:1", log.name), 0.0)
    synced: Deferred[int] = Deferred()
    log.on_synced = lambda mark, for_certain: synced.callback(mark)
    log.start()
    assert await synced == 0
    mark = 0
    for batch in ((False, False, False), (False, False, True), (False,)):
        synced = Deferred()
        for soon in batch:
            mark += 1
            log.write(Persist(mark, (Forgotten((f"session-{mark}",)),), soon))
        if len(batch) > 1:
            assert await synced == mark
            assert log.unsynced == 0
    await log.stop()
    assert await synced == mark
    found = read(path)
    lines = (found.content + found.beyond).splitlines()
    assert [line.split(b"session-")[1][:1] for line in lines] == [b"%d" % n for n in range(1, 8)]


@pytest_twisted.ensureDeferred
async def test_the_writer_outlives_signals_that_come_while_it_starts(tmp_path: Path) -> None:
    """A terminal that closes signals the node's whole process group."""
    from twisted.internet import reactor

    outcome: Deferred[str] = Deferred()
    folder = DataFolder(str(tmp_path / "data"), "storage", "s1", replica=1, cluster="dida")
    log = DiskLog(reactor, folder, die=lambda status: outcome.callback("died"))
    log.recover(Config(), Member("1:a", 1, "s1", "http://localhost:1", log.name), 0.0)
    log.on_synced = lambda mark, for_certain: outcome.callback("synced")
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    log.start()
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM, signal.SIGUSR1):
        log._writer._process.send_signal(number)
    assert await outcome == "synced"
    assert signal.pthread_sigmask(signal.SIG_BLOCK, ()) == mask
    await log.stop()
