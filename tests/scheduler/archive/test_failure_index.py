"""The archive's summaries: failures by cause, and the times of operators."""

import json
from contextlib import closing

import pytest
from msgspec.structs import replace

from dida.errors import BadRequest, Unavailable
from dida.protocols.wire.history import DELETED, Entry, ListFailures
from dida.protocols.wire.operator_times import Times
from dida.protocols.wire.runs import ListRuns
from dida.scheduler.archive import failures, history
from dida.scheduler.executions import archived
from dida.scheduler.executions.causes import Cause
from tools.harness.history import failure, order

NOW = 1.8e9
FAILURES = [failure(n, NOW + n, "KeyError" if n == 0 else "ValueError") for n in range(4)]


@pytest.fixture
def archive(tmp_path):
    with closing(history.Archive(tmp_path, 1000, 2**31)) as made:
        yield made


def search(**filters):
    return archived.search(ListRuns(**filters), None)


def counts(archive, open_runs=(), **filters):
    found = archive.causes(archived.search(ListFailures(**filters), None), open_runs)
    return [(it["type"], it["count"]) for it in found["failures"]]


def without_cause(entry):
    summary, detail = json.loads(entry.summary), json.loads(entry.detail)
    del summary["cause"], detail["cause"], detail["outcome"]["cause"]
    return replace(entry, summary=json.dumps(summary), detail=json.dumps(detail))


def test_the_commonest_cause_comes_first_and_finds_its_runs(archive):
    archive.put([*FAILURES, order(9, NOW)])
    top = archive.causes(search(), [])["failures"][0]
    assert (top["count"], top["first"], top["last"], top["example"]) == (3, NOW + 3.03, NOW + 5.03, FAILURES[3].id)
    assert archive.find(search(cause=top["cause"][:4]), 10, detail=True) == FAILURES[:0:-1]
    assert counts(archive, since=NOW + 4) == [("ValueError", 2)]
    assert counts(archive, queue="other") == counts(archive, state="done") == []


def test_a_cause_has_the_parts_of_its_examples_reason(archive):
    parts = {"error_start": 7, "origin": "pay, on w1"}
    summary = json.dumps(json.loads(FAILURES[0].summary) | {"reason_parts": parts})
    archive.put([replace(FAILURES[0], summary=summary), *FAILURES[1:]])
    assert [group.get("reason_parts") for group in archive.causes(search(), [])["failures"]] == [None, parts]


def test_expected_errors_are_left_out_of_causes_unless_asked_for(archive):
    refused = failure(7, NOW + 7, expected=True)
    archive.put([FAILURES[1], refused])
    archive.close()
    archive.open()
    assert counts(archive) == [("ValueError", 1)]
    (group,) = archive.causes(archived.search(ListFailures(expected=True), None), [])["failures"]
    assert (group["count"], group["expected"]) == (2, 1)
    for filters in ({"cause": group["cause"]}, {"expected": False}, {"expected": False, "queue": "default"}):
        assert archive.find(search(**filters), 10, detail=True) == [FAILURES[1]]
    for filters in ({}, {"cause": group["cause"], "expected": True}):
        assert archive.find(search(**filters), 10, detail=True) == [refused, FAILURES[1]]
    assert archived.listed(refused, None)["expected"] is True


def test_retried_and_deleted_runs_no_longer_count(archive):
    archive.put(FAILURES)
    archive.put([replace(order(1, NOW + 1), generation=1), Entry(FAILURES[0].id, FAILURES[0].place, DELETED, 0, 0)])
    assert counts(archive, open_runs=[FAILURES[2].id]) == [("ValueError", 1)]


def test_the_entries_of_earlier_releases_get_the_same_causes(archive, monkeypatch):
    monkeypatch.setattr(failures, "MAX_CLASSIFIED_PER_CALL", 2)
    archive.open().executescript("DROP TRIGGER failure_added; DROP TRIGGER failure_removed; DROP TABLE failures")
    archive.put([without_cause(each) for each in FAILURES[:3]])
    archive.close()
    archive.open()
    with pytest.raises(Unavailable, match="still being found"):
        counts(archive)
    archive.trim(NOW)
    archive.put([without_cause(FAILURES[3])], "older scheduler", 1)
    archive.put([failure(5, NOW)])
    assert counts(archive) == [("ValueError", 4), ("KeyError", 1)]
    assert archived.listed(archive.get(FAILURES[0].id), None) == archived.listed(FAILURES[0], None)


def test_a_prefix_of_two_causes_is_refused(archive):
    errors = [f"Error{n}" for n in range(1000)]
    prefixes = [Cause("ship", error, "shop.py:ship").id[:4] for error in errors]
    archive.put([failure(n, NOW, error) for n, error in enumerate(errors)])
    with pytest.raises(BadRequest, match="give more of its digits"):
        archive.find(search(cause=max(prefixes, key=prefixes.count)), 10)


def test_the_pages_of_times_count_each_run_once(archive, monkeypatch):
    monkeypatch.setattr(history, "TIMES_BYTES", 1)
    archive.put([order(n, NOW) for n in range(90)] + [failure(n, NOW) for n in range(90, 100)])
    archive.put([failure(100, NOW - 1)])
    total, cursor = Times(), None
    while True:
        page = archive.operator_times(search(since=NOW), cursor, [])
        total.merge(page.of("ship"))
        if (cursor := page.next) is None:
            break
    expected = {"runs": 100, "failures": 10, "p50_ms": 1, "p95_ms": 30, "queue_p50_ms": 0, "queue_p95_ms": 2000}
    assert total.report() == expected


def as_of_release_0_6(entry, sensitive=False, calls=()):
    summary, detail = json.loads(entry.summary), json.loads(entry.detail)
    summary.pop("reason_parts", None)
    summary["reason"] = detail["text"] = "pay raised ValueError: card 4111"
    detail["outcome"]["traceback"] = "ValueError: card 4111"
    if sensitive:
        summary["sensitive"] = detail["outcome"]["sensitive"] = True
    detail["tree"] = {"children": [{"reason": "ValueError: card 4111", **call} for call in calls]}
    return replace(entry, summary=json.dumps(summary), detail=json.dumps(detail))


@pytest.mark.parametrize("is_sensitive", [True, False])
@pytest.mark.parametrize("depth", [1, 2, 3])
def test_a_sensitive_error_that_was_archived_in_full_is_hidden(archive, is_sensitive, depth):
    call = as_of_release_0_6(FAILURES[1], is_sensitive)
    flow = as_of_release_0_6(FAILURES[2], calls=[{"run": call.id, "input": "(hidden)" if is_sensitive else "7"}])
    outer = as_of_release_0_6(FAILURES[3], calls=[{"run": flow.id, "flow": True}])
    entries = [call, flow, outer][:depth]
    archive.put(entries)

    views = [archive.get(entries[-1].id), archive.find(search(), 10), archive.causes(search(), [])]
    assert ["4111" in str(view) for view in views] == [not is_sensitive] * 3


def test_only_the_newest_runs_of_a_cause_are_read_for_their_workers(archive, monkeypatch):
    monkeypatch.setattr(failures, "MAX_EXAMINED_RUNS", 2)
    archive.put(FAILURES)
    cause = archive.causes(search(), [])["failures"][0]["cause"]
    outcome = json.loads(FAILURES[-1].detail)["outcome"]
    assert archive.failed_steps(search(), [cause]) == {cause: [(outcome["operator"], outcome["worker"])] * 2}
