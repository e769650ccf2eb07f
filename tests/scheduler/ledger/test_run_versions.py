"""Who is on which version of the code, and where a rollback goes."""

import pytest

from dida.client.calls import ask_retry
from dida.client.requests.conversation import Conversation
from dida.errors import BadRequest
from dida.protocols.wire.deployments import Deploy
from dida.protocols.wire.durable import Redo, Redoable, Retry
from dida.protocols.wire.history import Entry
from dida.protocols.wire.live import ListOutdated
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.runs import ListRuns
from dida.scheduler.archive.history import Archive
from dida.scheduler.core.upgrades import outdated
from dida.scheduler.executions import archived
from dida.scheduler.executions.run_index import RunIndex
from dida.scheduler.ledger.declared.deployments import MAX_HISTORY
from dida.scheduler.ledger.leading.views import Views
from tests.scheduler.ledger.support import deploy
from tools.harness.ledgers import StoredLedger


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


def parked_workflow(it):
    job = it.jobs.all[it.submit()]
    it.advance()
    it.jobs.flows.start(job)
    it.jobs.flows.park(job, "has diverged")
    return job.id


def test_an_upgrade_by_version_takes_only_the_workflows_that_are_on_it_now():
    it = StoredLedger()
    bad = deploy(it, 1)
    stays, resumed = parked_workflow(it), parked_workflow(it)
    other = deploy(it, 2)
    it.answer(Retry(resumed))
    deploy(it, 3)
    found = [outdated(it.ledger, ListOutdated(version=version)).object["runs"] for version in (bad, other, None)]
    assert found == [[stays], [resumed], [stays, resumed]]


def test_a_deployment_counts_the_workflows_that_stay_on_other_code():
    """That includes the workers' own code, whose edits still reach the workflows from before the first deployment."""
    it = StoredLedger()
    undeployed = parked_workflow(it)
    it.submit()
    it.advance()
    assert it.ledger.deployments.other_flows() == {}

    first = deploy(it, 1)
    parked_workflow(it)
    second = deploy(it, 2)
    for _ in range(2):
        assert it.ledger.deployments.other_flows() == {"": 1, first: 1}
        it.fail_over()

    it.answer(Retry(undeployed))
    assert it.ledger.deployments.other_flows() == {first: 1}
    it.ledger.deployments.change(Deploy("clear"))
    assert it.ledger.deployments.other_flows() == {first: 1, second: 1}


def test_a_resumed_workflow_matches_the_version_that_it_has_left():
    it = StoredLedger()
    bad = deploy(it, 1)
    run = parked_workflow(it)
    good = deploy(it, 2)
    it.answer(Retry(run))
    assert (listed(it, bad), listed(it, good), open_runs(it)) == ([run], [run], {bad: 0, good: 1})


def test_an_archived_run_matches_the_version_that_it_has_left(tmp_path):
    it = StoredLedger()
    bad = deploy(it, 1)
    run = it.submit()
    it.advance()
    it.jobs.end(it.jobs.all[run], "cancelled")
    good = deploy(it, 2)
    it.answer(Retry(run))
    it.advance()
    it.finish(run)
    it.advance()
    it.jobs.unsaved.clear()
    unused = deploy(it, 3)

    view = Views(it.ledger, RunIndex("life", 10, 10**6, 100)).get(run)
    archive = Archive(tmp_path, 1.0, 2**30)
    archive.put([archived.entry_of(view, 0, it.wall, keyed=False)], "", 0, {})
    searches = [archived.search(ListRuns(version=version), None) for version in (bad, good, unused)]
    found = [[entry.id for entry in archive.find(search, 10, False)] for search in searches]
    archive.close()
    assert found == [[run], [run], []]


def test_a_listing_is_refused_if_an_old_leader_has_ignored_its_version(monkeypatch):
    def old_leader(talk, request, ends):
        return (yield request)

    monkeypatch.setattr(Conversation, "_ask_scheduler", old_leader)
    call = Conversation(["localhost:1"], "test", lambda: 0.0).ask_leader(ListRuns(version="7f3a"))
    assert next(call).version == "7f3a"
    with pytest.raises(BadRequest, match="too old to filter by version"):
        call.send(Ok((), {"runs": [{"run": "of another version"}], "ignored": ["version"]}))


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


def test_a_redo_is_not_sent_if_an_old_leader_has_ignored_its_version(monkeypatch):
    def old_leader(talk, request, ends):
        return (yield request)

    monkeypatch.setattr(Conversation, "_ask_scheduler", old_leader)
    call = ask_retry(Conversation(["localhost:1"], "test", lambda: 0.0), Redo("r1", tasks=("total",), version="7f3a"))
    assert type(next(call)) is Redoable
    with pytest.raises(BadRequest, match="too old to filter by version"):
        call.send(Ok(("r1",), {"ignored": ["version"]}))
