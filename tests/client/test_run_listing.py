"""Every client finds a run behind any number of newer ones, and takes the filters as keywords."""

import asyncio
from datetime import UTC, datetime, timedelta

import httpx
import pytest
from click.testing import CliRunner

import dida
from dida.cli.main import main
from dida.errors import BadRequest
from dida.protocols.wire.runs import ListRuns
from dida.testing import local_client
from tests.support.whole import Whole


@dida.operator
def check(text: str) -> str:
    if text == "bad":
        raise ValueError(text)
    return text


@pytest.fixture
def d():
    with local_client() as client:
        yield client


def inputs(page):
    return [run.input for run in page.runs]


def test_a_page_is_filled_however_far_apart_the_runs_are(d):
    d.system.durable.executions.max_looked = 2
    for text in ("bad", *"abcde", "bad", *"fghij", "bad", *"klmno"):
        d.run(text, [check])
    assert len(d.runs(ListRuns(state="failed")).runs) == 3
    page = d.runs(state="failed", limit=2)
    rest = d.runs(state="failed", start=page.next)
    assert (len(page.runs), len(rest.runs), rest.next) == (2, 1, None)


def test_filters_are_keywords(d):
    d.set_queue("q")
    d.run("old", [check], application="shop")
    d.advance(3600)
    d.run("bad", [check])
    d.options(queue="q", delay="1d").run("later", [check])
    assert inputs(d.runs(state="running")) == inputs(d.runs(phase="queued")) == inputs(d.runs(queue="q")) == ["later"]
    assert inputs(d.runs(app="shop")) == inputs(d.runs(application="shop")) == ["old"]
    assert inputs(d.runs(ListRuns(state="failed"), operator=check, limit=1)) == ["bad"]
    start = d.runs(state="failed").runs[0].start
    moment = datetime.fromtimestamp(start - 1, UTC)
    for since in ("10m", timedelta(minutes=10), start, moment, moment.isoformat()):
        assert sorted(inputs(d.runs(since=since))) == ["bad", "later"]


@pytest.mark.parametrize(
    ("filters", "error", "message"),
    [
        ({"state": "faild"}, BadRequest, "going on, done, failed"),
        ({"phase": "error"}, BadRequest, "choose from .*failed"),
        ({"since": 600}, BadRequest, "Unix time.*'600s'"),
        ({"since": "30"}, BadRequest, "add a unit"),
        ({"until": "20261201"}, BadRequest, "add a unit"),
        ({"since": "1d", "until": "30d"}, BadRequest, "swap them"),
        ({"since": "2026-12-01", "until": "2026-11-01"}, BadRequest, "swap them"),
        ({"until": "2026-13-01"}, BadRequest, "write a date as"),
        ({"app": "a", "application": "b"}, TypeError, "only one"),
        ({"stat": "failed"}, TypeError, "no filter stat"),
    ],
)
def test_wrong_filters_are_refused(d, filters, error, message):
    with pytest.raises(error, match=message):
        d.runs(**filters)


def test_map_takes_a_concurrency(d):
    taken = []
    outcomes = d.map((taken.append(each) or each for each in "abcdefgh"), [check], concurrency=2)
    assert (next(outcomes).output, len(taken)) == ("a", 4), "two run, and two are next"
    assert [each.output for each in outcomes] == list("bcdefgh")
    for options, error in (({"concurrency": 0}, BadRequest), ({"at_once": 3, "concurrency": 2}, TypeError)):
        with pytest.raises(error, match="concurrency"):
            list(d.map("a", [check], **options))


@pytest.mark.release
@pytest.mark.system
def test_a_running_run_is_found_behind_ten_thousand_newer_ones(tmp_path):
    code = "\nclass Outlasts(Sleeps):\n    timeout = 600\n"
    whole = Whole(tmp_path, code=code, scheduler=("--keep-runs", "20000"))
    url = f"localhost:{whole.port}"

    async def flood():
        async with await dida.aio.connect(url) as d:
            slow = await d.run("500", ["Outlasts"], deadline=600)
            assert len([each async for each in d.map(["0"] * 10_010, ["Sleeps"], concurrency=100)]) == 10_010
            return slow.id, await d.runs(state="running")

    gateway, port = whole.start_gateway()
    try:
        slow, page = asyncio.run(flood())
        assert [run.run for run in page.runs] == [slow]
        assert (
            CliRunner().invoke(main, ["runs", "--state", "running", "-o", "value", "--url", url]).output == f"{slow}\n"
        )
        found = httpx.get(f"http://127.0.0.1:{port}/v1/runs?state=running", trust_env=False).json()
        assert [run["run"] for run in found["runs"]] == [slow]
    finally:
        gateway.end()
        whole.end()


def test_a_page_of_records_is_not_empty_before_the_last(d, monkeypatch):
    monkeypatch.setattr("dida.storage.replication.records.store.PAGE", 2)
    for key in "abcdef":
        d.storage.write(key, "1")
    for key in "abcde":
        d.storage.delete(key)
    assert list(d.storage.records().records) == ["f"]
