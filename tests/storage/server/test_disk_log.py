"""The log of a node on disk, with the process that writes it."""

from __future__ import annotations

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
