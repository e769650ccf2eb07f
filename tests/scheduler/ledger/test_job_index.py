"""The indexes of runs equal a scan of the ledger, whatever happens to the runs."""

from contextlib import suppress
from random import Random

import pytest

from dida.errors import DidaError
from dida.protocols.wire.durable import Retry
from dida.protocols.wire.runs import CallInfo, Cancel, ListRuns
from dida.scheduler.executions.failure import Failure
from dida.scheduler.executions.run_index import RunIndex
from dida.scheduler.ledger.leading import views
from dida.scheduler.ledger.store import job_index
from dida.scheduler.ledger.store.rows import ENDED, FAILED, RUNNING
from tests.support.job_indexes import check_indexes
from tools.harness.ledgers import StoredLedger


def submit(it, random):
    options = random.choice([{}, {"delay": 3.0}, {"unique": "u", "debounce": 2.0}])
    call = CallInfo(sent_by=random.choice(["", "r1-a", "r2-b"]), epilogue=random.choice(["", "ending"]))
    operators = ("a", "b") if "unique" in options else random.choice([("a",), ("a", "b")])
    it.submit(operators=operators, call=call, tags={"task_id": f"t{random.randrange(9)}"}, **options)


def change(it, job, random):
    if job.phase in ENDED and random.random() < 0.3:
        it.jobs.erase(job)
    elif job.phase in ENDED:
        it.answer(Retry(job.id))
    elif job.phase != RUNNING:
        it.answer(Cancel(job.id))
    elif random.random() < 0.7:
        it.finish(job.id)
    else:
        job.failure = Failure("it has raised")
        it.jobs.end(job, FAILED)


@pytest.mark.parametrize("seed", range(3))
def test_the_indexes_survive_retries_packing_deletions_and_failovers(seed, monkeypatch):
    monkeypatch.setattr(job_index, "MAX_UNSORTED", 3)
    it, random = StoredLedger(room=4, loose_rows=2, pack_rows=2), Random(seed)
    for _ in range(300):
        if random.random() < 0.3 or not it.jobs.all:
            submit(it, random)
        for job in random.sample(list(it.jobs.all.values()), min(2, len(it.jobs.all))):
            with suppress(DidaError):  # such as a retry of a success
                change(it, job, random)
        it.advance(random.choice([0.0, 0.5]))
        if random.random() < 0.05:
            it.fail_over()
        if random.random() < 0.3:
            check_indexes(it.jobs)
            reopened = {job for job in it.jobs.all.values() if job.retry_id and job.phase not in ENDED}
            assert set(it.jobs.index.retried) == reopened
    assert it.jobs.packed.runs.count


def test_a_search_without_an_archive_reads_the_backlog_in_pages(monkeypatch):
    monkeypatch.setattr(views, "MAX_SCANNED_PER_PAGE", 10)
    it, executions = StoredLedger(room=0), RunIndex("life", 100, 2**20, 10)
    executions.durable = views.Views(it.ledger, executions)
    wanted = it.submit(tags={"order": "7"})
    for _ in range(25):
        it.submit()

    request = ListRuns(tags={"order": "7"})
    pages = [executions.listing(request, None)]
    while "next" in pages[-1]:
        pages.append(executions.listing(request, executions.cursor(pages[-1]["next"])))
    assert [[run["run"] for run in page["runs"]] for page in pages] == [[], [], [wanted]]
