"""Who is on which version of the code, and where a rollback goes."""

import pytest

from dida.errors import BadRequest
from dida.protocols.wire.bundles import version_of
from dida.protocols.wire.deployments import Deploy
from dida.protocols.wire.durable import Retry
from dida.protocols.wire.history import Entry
from dida.protocols.wire.runs import ListRuns
from dida.scheduler.archive.history import Archive
from dida.scheduler.ledger.declared.deployments import MAX_HISTORY
from dida.scheduler.ledger.leading.views import Views
from dida.scheduler.runs import archived
from dida.scheduler.runs.run_index import RunIndex
from tests.support.ledgers import StoredLedger


def deploy(it, number, **fields):
    version = version_of(data := bytes([number]))
    it.ledger.deployments.upload(version, 0, data)
    it.ledger.deployments.change(Deploy("set", version, **fields))
    it.advance()
    return version


def listed(it, version):
    index = RunIndex("life", 10, 10**6, 100)
    index.durable = Views(it.ledger, index)
    return [run["run"] for run in index.listing(ListRuns(version=version), None)["runs"]]


def open_runs(it):
    return {each["version"]: each["open_runs"] for each in it.ledger.deployments.listing()}


def test_a_retried_run_matches_the_version_that_it_has_left_but_counts_only_for_its_present_one():
    it = StoredLedger()
    bad = deploy(it, 1)
    run = it.submit()
    it.advance()
    good = deploy(it, 2)
    assert (listed(it, bad), listed(it, good), open_runs(it)) == ([run], [], {bad: 1, good: 0})

    it.jobs.end(it.jobs.all[run], "cancelled")
    assert open_runs(it) == {bad: 0, good: 0}
    it.answer(Retry(run))
    it.advance()
    for _ in range(2):
        assert (listed(it, bad), listed(it, good), open_runs(it)) == ([run], [run], {bad: 0, good: 1})
        it.fail_over()


def test_a_prefix_names_one_version_even_if_that_is_no_longer_stored():
    it = StoredLedger()
    deployed = [deploy(it, number) for number in range(2 * MAX_HISTORY)]
    for _ in range(2):
        it.ledger.deployments.collect([])
    resolve = it.ledger.deployments.resolve
    assert deployed[0] not in it.ledger.deployments.bundles
    assert resolve(deployed[0][:6]) == deployed[0]

    digits = [version[0] for version in deployed]
    with pytest.raises(BadRequest, match="may mean"):
        resolve(max(digits, key=digits.count))
    with pytest.raises(BadRequest, match="no version begins with"):
        resolve("000000")
    it.jobs.format = 7
    with pytest.raises(BadRequest, match="format 8"):
        resolve(deployed[0])


@pytest.mark.parametrize(("may_go_back", "after_rollback"), [(True, 1), (False, 3)])
def test_a_rollback_goes_on_from_a_version_that_was_made_current(may_go_back, after_rollback):
    it = StoredLedger()
    deployed = {number: deploy(it, number) for number in (1, 3, 2, 4, 3)}
    deploy(it, 2, may_go_back=may_go_back)
    deployments = it.ledger.deployments
    deployments.change(Deploy("rollback"))
    for _ in range(2):
        deployments.collect([])
    assert deployments.current == deployed[after_rollback]
    assert deployments.bundles.keys() == set(deployed.values())


def test_an_entry_of_an_earlier_release_is_found_by_its_version(tmp_path):
    archive, version = Archive(tmp_path, 1.0, 2**30), "7f3a" * 4
    search = archived.search(ListRuns(version=version, queue="q"), None)
    terms = [archived.term("queue", "q")]
    summaries = {"r1": f'{{"code":"{version}"}}', "r2": "{}"}
    archive.put([Entry(id, 1, 0, 0, 1, terms, summary, "{}") for id, summary in summaries.items()], "", 0, {})
    assert archive.find(search, 10, False) == []
    for _ in range(2):
        assert not archive.index_versions()
    assert [entry.id for entry in archive.find(search, 10, False)] == ["r1"]

    archive.trim(100.0)
    assert archive.open().execute("SELECT count(*) FROM terms").fetchone() == (0,)
    archive.close()
