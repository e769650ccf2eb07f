"""An item of a map yields what holds in its turn, although the map has fetched its failure earlier."""

import asyncio
from itertools import count

import pytest

import dida
from dida.client.requests.run_calls import RunCalls
from dida.client.sending import map_window
from dida.errors import NoSuchRun, TimedOut, Unavailable

errors = []


@dida.task(retries=0)
def fragile() -> None:
    if errors:
        raise ValueError(errors.pop(0))


@dida.flow
async def item(flow: dida.Flow, seconds: int) -> int:
    if seconds == 1:
        await flow.call(fragile)
    await flow.sleep(seconds)
    return seconds


@pytest.fixture(autouse=True, params=["in memory", "spooled"])
def place(request, dida_client, monkeypatch):
    errors[:] = ["first"]
    if request.param == "spooled":
        monkeypatch.setattr(map_window, "SPOOL_THRESHOLD", 0)


@pytest.fixture
def rest():
    """A map whose next item has failed while the first one was open."""
    results = item.options(key="k").map([1000, 1, 2], return_exceptions=True)
    assert next(results) == 1000
    return results


@pytest.mark.parametrize("has_ended", [True, False])
def test_a_retried_item_yields_its_result(rest, has_ended):
    run = item.find(key="k:1").retry()
    if has_ended:
        run.value()
    assert list(rest) == [1, 2]


def test_a_retried_item_of_an_async_map_yields_its_result(dida_client):
    async def main():
        results = item.options(key="k").amap([1000, 1, 2])
        await anext(results)
        await asyncio.to_thread(lambda: dida_client.find(key="k:1").retry())
        return [each async for each in results]

    assert asyncio.run(main()) == [1, 2]


def test_an_item_that_has_failed_again_yields_its_last_error(rest):
    errors.append("second")
    item.find(key="k:1").retry().outcome()
    error, _ = rest
    assert str(error).startswith("item 1 of item.map")
    assert "second" in error.reason


def test_an_item_whose_run_is_gone_yields_the_fetched_failure(rest, dida_client):
    dida_client.delete_runs(all=True)
    error, _ = rest
    assert "first" in error.reason


def answer_once(monkeypatch, answer):
    original = RunCalls.ended

    def ended(talk, run, timeout):
        monkeypatch.setattr(RunCalls, "ended", original)
        yield from ()
        if isinstance(answer, Exception):
            raise answer
        return answer

    monkeypatch.setattr(RunCalls, "ended", ended)


def test_the_fetched_failure_is_preferred_to_the_shortened_one_of_the_archive(rest, monkeypatch):
    answer_once(monkeypatch, map_window.Outcome("r2", "failed", "", "fir…", {"archived": True}))
    error, _ = rest
    assert "first" in error.reason


def test_a_retry_whose_result_was_dropped_is_not_reported_as_failed(rest, monkeypatch):
    answer_once(monkeypatch, NoSuchRun("r2", "it has succeeded", object={"state": "done", "archived": True}))
    error, _ = rest
    assert isinstance(error, NoSuchRun)


def test_a_short_outage_does_not_bring_the_fetched_failure_back(rest, monkeypatch):
    item.find(key="k:1").retry().value()
    answer_once(monkeypatch, Unavailable("no reply"))
    assert list(rest) == [1, 2]


def test_an_item_that_is_open_again_does_not_keep_later_failures_from_being_fetched(dida_client, monkeypatch):
    errors.append("first")
    answer_once(monkeypatch, TimedOut("it has been retried", object={"state": "going on"}))
    results = item.map([1000, 1, 1], return_exceptions=True)
    assert next(results) == 1000
    dida_client.delete_runs(all=True)
    _, error = results
    assert "first" in str(error)


def test_a_lasting_outage_holds_up_no_result_that_has_been_fetched(rest, monkeypatch, caplog):
    def ended(talk, run, timeout, original=RunCalls.ended):
        if run.outcome is None:
            assert next(tries) < 1000
            raise Unavailable("no reply")
        return original(talk, run, timeout)

    tries, clock = count(), count()
    monkeypatch.setattr(RunCalls, "ended", ended)
    monkeypatch.setattr(rest._window.talk, "now", lambda: 10 * next(clock))
    error, last = rest
    assert ("first" in error.reason, last) == (True, 2)
    assert "cannot reach the system" in caplog.text
