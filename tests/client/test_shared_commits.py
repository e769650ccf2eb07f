"""Many cancellations, or the retries of a map, share their requests and commits."""

from collections import Counter
from contextlib import nullcontext

import pytest
from click.testing import CliRunner

import dida
from dida.cli.main import main
from dida.client.sending import map_window, mapping
from dida.protocols.wire.batches import CancelRuns, RetryRuns
from dida.scheduler.core.effects import Wait


@dida.task(retries=0)
def check(ctx: dida.Context, text: str) -> str:
    return ctx.state.get("fixed", str)


@pytest.fixture
def requests(dida_client, monkeypatch):
    def counted(request):
        verb = request.usage.split()[0]
        counts[verb] += 1
        return answer(request)

    counts, answer = Counter(), dida_client.system._answer
    monkeypatch.setattr(dida_client.system, "_answer", counted)
    monkeypatch.setattr("dida.cli.cancel.system", lambda url: nullcontext(dida_client))
    return counts


@pytest.mark.parametrize(("size", "expected"), [(1, (1, 0)), (300_000, (3, 0))])
def test_cancelling(dida_client, requests, size, expected):
    dida_client.pause_queue("default")
    runs = [check.enqueue("x" * size) for _ in range(10)]
    done = CliRunner().invoke(main, ["cancel", "--task", "check", "-o", "value"])
    assert done.stdout.split() == [run.id for run in reversed(runs)]
    assert (requests["cancel-runs"], requests["cancel"]) == expected
    dida_client.system.durable.crash()
    assert {run.status().phase for run in runs} == {"cancelled"}


def test_runs_that_have_ended_or_gone_since_the_listing_are_told_apart(dida_client, requests, monkeypatch):
    dida_client.pause_queue("default")
    runs = [check.enqueue("x") for _ in range(5)]
    listed = dida_client.runs().runs
    monkeypatch.setattr("dida.cli.cancel.all_pages", lambda *arguments: listed)
    runs[3].cancel()
    dida_client.delete_runs(phase="cancelled")
    runs[1].cancel()
    done = CliRunner().invoke(main, ["cancel", "--task", "check", "-o", "value"])
    assert done.stdout.split() == [run.id for run in runs[::-2]]


def test_retrying(dida_client, requests, monkeypatch):
    for module in (map_window, mapping):
        monkeypatch.setattr(module, "MAX_READING_SECONDS", 60)
    keyed = check.options(key="k")
    list(keyed.map("x" * 10, return_exceptions=True))
    dida_client.state.set("fixed", "yes")
    check.enqueue("x")  # the first run after a write is sent alone
    assert list(keyed.map(["x"] * 10, retry_failed=True)) == ["yes"] * 10
    assert (requests["retry-runs"], requests["retry"]) == (1, 0)


def test_the_reply_waits_for_the_commit(dida_client):
    dida_client.pause_queue("default")
    request = CancelRuns((check.enqueue("x").id,))
    work = dida_client.system.durable.machine.requests.change_all(request)
    assert isinstance(next(work, None), Wait)


def test_a_repeated_request_retries_nothing_again(dida_client):
    (run,) = dida.as_completed([check.enqueue("x")])
    request = RetryRuns((run.id,), "start")
    dida_client.system._answer(request)
    dida_client.state.set("fixed", "yes")
    dida_client.system._answer(request)
    assert run.status().phase == "failed"


def test_a_batch_ends_before_a_refused_run(dida_client):
    first, last = dida.as_completed([check.enqueue("x"), check.enqueue("x")])
    dida_client.pause_queue("default")
    queued = check.enqueue("x")
    reply = dida_client.system._answer(RetryRuns((first.id, queued.id, last.id), "start"))
    assert (reply.object["changed"], last.status().phase) == ([True], "failed")
