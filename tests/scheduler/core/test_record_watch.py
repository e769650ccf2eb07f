"""No change of an awaited record goes unnoticed, whatever becomes of the storage's feed."""

import pytest
from msgspec.structs import replace

from dida.base.versions import Version
from dida.errors import Unavailable
from dida.protocols.wire.chains import Execute
from dida.scheduler.core.effects import ReadVersion, WatchRecords
from dida.scheduler.core.record_watch import MAX_CONCURRENT_READS
from dida.scheduler.ledger.leading.leadership import POLL_SECONDS
from tools.harness.leaders import LeadingScheduler, failure_of

AFTER = {"1:a": 1}


class Watching(LeadingScheduler):
    def __init__(self):
        super().__init__()
        self.versions, self._reads = {}, 0

    def wait_for(self, key):
        job = self.submit("a")
        request = self.reply(self.asked(Execute)[-1])
        self.report(replace(failure_of(request), awaited={key: None}))
        return job

    def read(self):
        """Answer all reads of versions."""
        while reads := self.performed(ReadVersion)[self._reads :]:
            self._reads += 1
            self.tasks.resume(reads[0], self.versions.get(reads[0].key))
        self.settle()

    def feed(self, result):
        self.tasks.resume(self.performed(WatchRecords)[-1], result)
        self.tick(2 * POLL_SECONDS)
        self.read()


@pytest.fixture
def leader():
    return Watching()


def watched(leader):
    """Return a job whose key was read, and is now watched."""
    job = leader.wait_for("key")
    leader.feed(([], AFTER, False))
    assert job.phase == "waiting"
    return job


@pytest.mark.parametrize(
    "results",
    [[(["key"], AFTER, False)], [([], AFTER, True)], [Unavailable("it is down"), ([], AFTER, False)]],
    ids=["reported", "gap", "outage"],
)
def test_a_change_wakes_its_step(leader, results):
    job = watched(leader)
    leader.versions["key"] = Version(1, 1)
    for result in results:
        leader.feed(result)
    assert job.phase == "running"


def test_a_change_outside_the_prefix_of_the_watch_wakes_its_step(leader):
    watched(leader)
    job = leader.wait_for("other")
    leader.read()
    leader.versions["other"] = Version(1, 1)
    leader.feed(([], AFTER, False))
    assert job.phase == "running"


def test_a_read_that_fails_is_repeated(leader):
    job = leader.wait_for("key")
    leader.tasks.resume(leader.performed(ReadVersion)[0], Unavailable("it is down"))
    leader.tick(POLL_SECONDS)
    _, again = leader.performed(ReadVersion)
    leader.tasks.resume(again, Version(1, 1))
    leader.settle()
    assert job.phase == "running"


def test_the_watch_and_its_readers_start_again_for_each_new_wait(leader):
    for number in range(MAX_CONCURRENT_READS + 1):
        job = leader.wait_for(key := f"key{number}")
        leader.read()
        leader.versions[key] = Version(1, 1)
        leader.feed(([key], AFTER, False))
        assert job.phase == "running"
        leader.end(leader.reply(leader.asked(Execute)[-1]))
        leader.feed(([], AFTER, False))
