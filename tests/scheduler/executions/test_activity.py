"""The figures of `stats`."""

import pytest

from dida.scheduler.executions.activity import MAX_OPERATORS, MAX_POINTS, Activity


def test_figures_by_operator_and_deployment():
    activity = Activity(100)
    for ms in range(1, 1001):
        activity.on_step("charge", "new" if ms > 900 else "old", ms, ms > 990, 100 + ms / 10)
    report = activity.report(200)
    expected = {"count": 1000, "failed": 10, "rate": 10, "p50_ms": 500, "p99_ms": 990}
    assert report["operators"]["charge"] == pytest.approx(expected, rel=0.05)
    assert {code: each["failed"] for code, each in report["deployments"].items()} == {"old": 0, "new": 10}
    assert activity.report(600)["operators"] == {}


def test_the_series_has_complete_intervals_without_cancelled_runs():
    activity = Activity(0)
    for phase, now in (("done", 1), ("failed", 2), ("cancelled", 6), ("done", 11)):
        activity.on_run(phase, 0, now)
    busy, idle = activity.report(12)["runs"]
    assert (busy["rate"], busy["failed"], idle["count"], idle["p99_ms"]) == (0.4, 1, 0, None)
    assert [each["count"] for each in activity.report(10_000)["runs"]] == [0] * MAX_POINTS


def test_the_number_of_operators_is_bounded():
    activity = Activity(0)
    for number in range(2 * MAX_OPERATORS):
        activity.on_step(f"op{number}", "", 1, False, 0)
    assert len(activity.report(1)["operators"]) == MAX_OPERATORS
