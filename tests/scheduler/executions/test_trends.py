"""The charts' buckets count every run once, across restarts and changes of leader."""

from contextlib import closing

import pytest

from dida.scheduler.archive.history import Archive
from dida.scheduler.executions.trends import MAX_BUCKETS, RANGES, Trends

NOW = 1_800_000_000


def buckets(trends):
    return [bucket for _, bucket in trends.changes(0)]


@pytest.mark.parametrize("span", RANGES)
def test_two_leaders_add_up_however_often_they_copy_each_other(span):
    first, second = Trends("a"), Trends("b")
    for trends, depth in ((first, 7), (second, 3), (first, 1)):
        for phase in ("done", "failed", "cancelled"):
            trends.on_run(phase)
        trends.sample({"mail": depth, "idle": 0}, NOW)
        first.merge(second.page({}).buckets, NOW)
        second.merge(first.page({}).buckets, NOW)
    report = second.report(span, NOW)
    assert report == first.report(span, NOW)
    assert (report["finished"][-2:], report["failed"][-1]) == ([None, 6], 3)
    assert {name: depths[-2:] for name, depths in report["queues"].items()} == {"mail": [None, 7]}


def test_a_new_standby_catches_up_in_pages():
    leader, standby = Trends("a"), Trends("b")
    for hour in range(168):
        leader.sample({f"queue-{number}": hour for number in range(101)}, NOW - 3600 * hour)
    page = leader.page({})
    assert len(page.buckets) < len(buckets(leader))
    while page.buckets:
        standby.merge(page.buckets, NOW)
        page = leader.page(page.cursor)
    assert standby.report("week", NOW) == leader.report("week", NOW)
    assert standby.report("week", NOW)["omitted_queues"] == 1


def test_buckets_are_bounded_and_survive_a_restart_and_a_wrong_clock(tmp_path):
    before, after = Trends("a"), Trends("b")
    with closing(Archive(tmp_path, 1, 2**30)) as archive:
        archive.load_trends()
        for hour in range(-1000, 1):
            before.on_run("done")
            before.sample({}, NOW + 3600 * hour)
            if hour % 100 == 0:
                archive.save_trends(buckets(before), NOW)
        before.sample({}, 2 * NOW)
        archive.save_trends(buckets(before), 2 * NOW)
        archive.close()
        stored = archive.load_trends()
    after.merge(stored, NOW)
    assert len(stored) == len(buckets(before)) == sum(MAX_BUCKETS.values())
    assert after.report("week", NOW)["finished"] == [1] * 168
