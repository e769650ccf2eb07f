"""Deployed code stays exactly as long as a rollback or an open run needs it."""

import pytest

from dida.protocols.wire.bundles import version_of
from dida.protocols.wire.deployments import Deploy
from dida.scheduler.ledger.declared.deployments import MAX_HISTORY, MAX_REQUEST_IDS, MAX_UPLOADS, UPLOAD_TIMEOUT
from dida.scheduler.ledger.store.rows import COMPENSATING, ENDED, PARKED, QUEUED, RUNNING, WAITING, Postponed
from tools.harness.ledgers import StoredLedger


class Deploying(StoredLedger):
    @property
    def deployments(self):
        return self.ledger.deployments

    def deploy(self, name, id=None):
        version = version_of(name.encode())
        self.deployments.upload(version, 0, name.encode())
        self.deployments.change(Deploy("set", version, id=id))
        return version

    def deploy_others(self, count=MAX_HISTORY):
        for number in range(count):
            self.deploy(f"other {number}")

    def keeps(self, version, in_use=()):
        """Collect twice, as it takes to delete a version, and return True if its code is still there."""
        for _ in range(2):
            self.deployments.collect(in_use)
        return bool(self.deployments.parts(version))


@pytest.fixture
def it():
    return Deploying()


@pytest.mark.parametrize("phase", [QUEUED, RUNNING, WAITING, PARKED, COMPENSATING, *ENDED])
def test_code_stays_for_a_run_in_any_open_phase_and_for_no_ended_one(it, phase):
    version, run = it.deploy("old"), it.submit()
    it.advance()
    it.deploy_others()
    it.jobs.all[run].phase = phase
    assert it.keeps(version) == (phase not in ENDED)


@pytest.mark.parametrize("awaited", ["its next attempt", "a record"])
def test_code_stays_for_a_step_that_waits(it, awaited):
    version, run = it.deploy("old"), it.submit()
    it.advance()
    job = it.jobs.all[run]
    if awaited == "a record":
        it.jobs.on_wait(job, {"record": None})
    else:
        it.jobs.on_postponed(job, Postponed(run, it.wall + 60, "raised"), 1, 0)
    it.deploy_others()
    it.advance()
    assert job.phase == WAITING
    assert it.keeps(version)


def test_the_next_leader_keeps_the_code_of_an_open_run_and_deletes_its_rows_after_the_end(it):
    version, run = it.deploy("old"), it.submit()
    it.advance()
    it.deploy_others()
    it.advance()
    it.fail_over()
    assert it.keeps(version)

    it.finish(run)
    assert not it.keeps(version)
    it.advance()
    assert not [key for key in it.records if version in key]


def test_code_stays_while_a_plain_run_uses_it(it):
    version = it.deploy("old")
    it.deploy_others()
    assert it.keeps(version, in_use=[version])
    assert not it.keeps(version)


@pytest.mark.parametrize("later", [MAX_HISTORY - 1, MAX_HISTORY])
def test_the_last_ten_versions_stay(it, later):
    version = it.deploy("old")
    it.deploy_others(later)
    assert it.keeps(version) == (later < MAX_HISTORY)


def test_only_the_last_version_that_was_rolled_back_stays(it):
    _, second, third = map(it.deploy, "abc")
    it.deployments.change(Deploy("rollback"))
    assert it.keeps(third)
    it.deployments.change(Deploy("rollback"))
    assert [it.keeps(second), it.keeps(third)] == [True, False]


@pytest.mark.parametrize("use", ["a run", "an upload", "a check"])
def test_code_goes_only_if_it_was_unused_from_one_collection_to_the_next(it, use):
    version = it.deploy("old")
    it.deploy_others()
    it.deployments.collect([])
    if use == "a run":
        it.deployments.collect([version])
    elif use == "an upload":
        it.deployments.upload(version, 0, b"old")
    else:
        it.deployments.keep(version)

    for parts in ([b"old"], []):
        it.deployments.collect([])
        assert it.deployments.parts(version) == parts


def test_an_upload_stays_for_five_minutes_under_the_next_leader_too(it):
    it.deployments.upload("version", 0, b"part")
    it.advance(100)
    it.fail_over()
    it.advance(UPLOAD_TIMEOUT - 1)
    assert it.keeps("version")
    it.advance(2)
    assert not it.keeps("version")


def test_one_upload_too_many_displaces_the_one_that_was_idle_longest(it):
    versions = [f"v{number}" for number in range(MAX_UPLOADS)]
    for version in [*versions, "v0"]:
        it.deployments.upload(version, 0, b"part")
        it.advance(1)
    assert all(map(it.keeps, versions))
    it.deployments.upload("new", 0, b"part")
    assert [version for version in versions if not it.keeps(version)] == ["v1"]


@pytest.mark.parametrize("later", [MAX_REQUEST_IDS - 1, MAX_REQUEST_IDS])
def test_the_ids_of_the_last_hundred_deployments_are_remembered(it, later):
    request = Deploy("set", it.deploy("first", id="first"), id="first")
    for number in range(later):
        it.deploy("other", id=f"id{number}")
    assert it.deployments.is_repeat(request) == (later < MAX_REQUEST_IDS)
