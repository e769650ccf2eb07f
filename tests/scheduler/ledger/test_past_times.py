"""A schedule counts the times that it has missed, and makes up for them on request."""

from datetime import UTC, datetime, timedelta

import pytest

import dida
from dida.errors import BadRequest, Unavailable
from dida.protocols.wire.durable import ChangeSchedule, ListSchedules, RunPastTimes
from tests.functions.support import accepted
from tools.harness.ledgers import StoredLedger

DAY = 86_400
NOON = datetime(2027, 3, 30, 12, tzinfo=UTC).timestamp()
NIGHTLY = {"cron": "0 3 * * *", "timezone": "Europe/Berlin"}


def scheduled(limits=None, **spec):
    it = StoredLedger(NOON, **limits or {})
    it.answer(ChangeSchedule("set", "s", operators=("a",), **spec))
    it.advance()
    return it


def past(it, **fields):
    return it.answer(RunPastTimes("s", **fields)).object["runs"]


@pytest.mark.parametrize(
    ("spec", "seconds", "skipped", "last"),
    [
        (NIGHTLY, 4 * DAY, 3, "2027-04-02T03:00:00+02:00"),
        (NIGHTLY | {"catch_up": "none"}, 4 * DAY, 4, "2027-04-03T03:00:00+02:00"),
        (NIGHTLY | {"catch_up": "all"}, 4 * DAY, 0, None),
        (NIGHTLY, DAY, 0, None),
        ({"every": 2.0}, 11, 4, "2027-03-30T12:00:08+00:00"),
        ({"cron": "* * * * *"}, 365 * DAY, 525_599, "2028-03-29T11:59:00+00:00"),
    ],
)
def test_the_times_of_an_outage_count_as_skipped(spec, seconds, skipped, last):
    it = scheduled(**spec)
    it.advance(seconds)
    it.fail_over()
    (shown,) = it.ledger.schedules.listing(ListSchedules())["schedules"]
    assert (shown["skipped"], shown["last_skipped"]) == (skipped, last)


@pytest.mark.parametrize(
    ("spec", "fields", "times"),
    [
        (NIGHTLY, {"at": "2027-01-03T03:00"}, ["2027-01-03T03:00:00+01:00"]),
        (NIGHTLY, {"at": "2027-01-03T03:00Z"}, ["2027-01-03T04:00:00+01:00"]),
        (NIGHTLY, {"since": "1d"}, ["2027-03-30T03:00:00+02:00"]),
        (
            NIGHTLY,
            {"since": "2027-03-27T03:00", "until": "2027-03-28T03:00"},
            ["2027-03-27T03:00:00+01:00", "2027-03-28T03:00:00+02:00"],
        ),
        (
            {"every": 5.0 * 3600},
            {"since": "10h", "until": "1h"},
            [f"2027-03-30T0{hour}:00:00+00:00" for hour in (2, 7)],
        ),
    ],
)
def test_the_times_are_the_schedules_own_in_its_zone(spec, fields, times):
    it = scheduled(**spec)
    assert past(it, **fields, dry_run=True) == [{"time": time} for time in times]
    assert not it.jobs.all
    runs = past(it, **fields)
    assert [it.jobs.all[each["run"]].not_before for each in runs] == [
        datetime.fromisoformat(time).timestamp() for time in times
    ]


@pytest.mark.parametrize("overlap", ["skip", "queue", "allow"])
def test_they_run_one_after_the_other_and_a_live_time_waits(overlap):
    it = scheduled(overlap=overlap, **NIGHTLY)
    runs = [each["run"] for each in past(it, since="3d")]
    assert it.advance() == runs[:1]
    assert it.advance(DAY) == []
    it.fail_over()
    live = it.ledger.schedules.listing(ListSchedules())["schedules"][0]["last_run"]
    for ended, following in zip(runs, [*runs[1:], live], strict=True):
        it.finish(ended)
        assert it.advance() == [following]


def test_a_time_that_has_run_before_runs_again():
    it = scheduled(**NIGHTLY)
    (first,) = it.advance(DAY)
    with pytest.raises(BadRequest, match="its overlap is skip"):
        past(it, since="1d")
    it.finish(first)
    assert len({first, past(it, since="1d")[0]["run"], past(it, since="1d")[0]["run"]}) == 3


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"at": "2027-04-01"}, "is in the future"),
        ({"since": "1d", "until": "2027-04-01"}, "is in the future"),
        ({"since": "1d", "until": "9999-12-31T23:59:59.999999+00:00"}, "is in the future"),
        ({"at": "yesterday"}, "invalid at"),
        ({"since": "30"}, "invalid since"),
        ({"since": "1h"}, "has no time from"),
        ({"since": "1001d"}, "over 1,000 times"),
    ],
)
def test_a_bad_time_starts_nothing(fields, text):
    it = scheduled(**NIGHTLY)
    with pytest.raises(BadRequest, match=text):
        past(it, **fields)
    assert not it.jobs.all


def test_all_are_stored_or_none():
    it = scheduled({"max_backlog": 1000}, **NIGHTLY)
    it.submit()
    with pytest.raises(Unavailable, match="backlog is full"):
        past(it, since="1000d")
    assert len(past(it, since="999d")) == len(it.jobs.all) - 1 == 999


@dida.task
def report(ctx: dida.Context) -> datetime:
    return ctx.scheduled_at


def test_a_client_runs_past_times_once_for_each_key(dida_client):
    d = dida_client
    d.system.catalog.add([report])
    d.set_schedule("nightly", "", ["report"], **NIGHTLY)
    assert d.run_schedule("nightly", at=datetime(2025, 7, 1, 3)).value() == "2025-07-01T01:00:00Z"

    first = d.options(key="gap").backfill_schedule("nightly", timedelta(days=2))
    assert d.options(key="gap").backfill_schedule("nightly", timedelta(days=2)) == first
    assert len(d.runs(app="nightly").runs) == 3
    with accepted(d, is_old=True), pytest.raises(BadRequest, match="format 8"):
        d.run_schedule("nightly", at="1d")
