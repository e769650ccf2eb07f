"""The relay's rules, on every ORM and database. The scheduler is a stand-in that records its batches."""

import pytest
import sqlalchemy

from dida.errors import LineTooLong, Unavailable
from dida.protocols.wire.durable import NO_QUEUE
from dida.sql import backlog
from dida.sql.relay import WRITE_CHECK_INTERVAL
from tests.sql.support import relay as relay_support
from tests.sql.support.relay import NOW, insert, row_of, unsent

scheduler = relay_support.scheduler

DAY = 86_400


def test_rows_go_in_order_in_batches_of_bounded_number_and_size(db, scheduler):
    insert(db, *map(row_of, ["a", "b", "c", "d" * 600_000, "e" * 600_000]))
    assert (scheduler.round_after(), scheduler.pause) == ([["a", "b", "c"]], 0)
    assert scheduler.round_after() == [["d" * 10], ["e" * 10]]
    assert (scheduler.round_after(1), scheduler.pause) == ([], 0.05)
    assert (scheduler.round_after(100), scheduler.pause) == ([], 0.5)


@pytest.mark.parametrize(("orm", "backend"), [("sqlalchemy", "sqlite")])
@pytest.mark.parametrize("later", [WRITE_CHECK_INTERVAL, -DAY], ids=["in time", "with the clock set back"])
def test_an_idle_relay_notices_a_server_that_is_demoted_after_its_start(db, scheduler, monkeypatch, later):
    def refuse():
        raise RuntimeError("read-only")

    scheduler.round_after()
    monkeypatch.setattr(db, "check_writable", refuse)
    scheduler.round_after(WRITE_CHECK_INTERVAL / 2)
    assert not scheduler.relay.problem
    for seconds in (later, 0):  # a check that has failed is repeated in every round
        scheduler.round_after(seconds)
        assert "read-only" in scheduler.relay.problem
        assert scheduler.relay.is_database_failing


@pytest.mark.parametrize(("orm", "backend"), [("sqlalchemy", "sqlite")])
def test_frequent_polls_do_not_put_off_the_check_for_a_demoted_server(db, scheduler, monkeypatch):
    checks = []
    monkeypatch.setattr(db, "check_writable", lambda: checks.append(scheduler.now - NOW))
    for seconds in [0] + [WRITE_CHECK_INTERVAL / 4] * 8:
        scheduler.round_after(seconds)
    assert checks == [0, WRITE_CHECK_INTERVAL, 2 * WRITE_CHECK_INTERVAL]


@pytest.mark.parametrize("orm", ["sqlalchemy"])
def test_a_late_commit_is_neither_awaited_nor_skipped(site, db, scheduler):
    row = row_of("late", id=1)
    statement = sqlalchemy.table("dida_outbox", *map(sqlalchemy.column, row)).insert().values(row)
    with site.engine.begin() as slow:
        if site.backend != "sqlite":  # it has one writer at a time
            slow.execute(statement)
        insert(db, row_of("a", id=2), row_of("b", id=3), row_of("c", id=4))
        assert scheduler.round_after() == [["a", "b", "c"]]
        assert not scheduler.relay.problem
        if site.backend == "sqlite":
            slow.execute(statement)
    assert scheduler.round_after() == [["late"]]


def test_refused_rows_keep_their_error_back_off_and_let_others_pass(db, scheduler):
    scheduler.verdicts = dict.fromkeys("xyz", "refused")
    insert(db, *map(row_of, "xyza"))
    scheduler.round_after()
    assert unsent(db) == [(1, "not now")] * 3 + [(0, None)]
    assert scheduler.round_after(1) == [["x", "y", "a"]]
    scheduler.verdicts = {}
    assert scheduler.round_after(1) == [["z"]]
    assert scheduler.round_after(1) == [["x", "y"]]
    assert db.rows("SELECT id FROM dida_outbox WHERE sent_at IS NULL OR error IS NOT NULL") == []


def test_a_row_that_spoils_its_batch_is_refused_alone(db, scheduler):
    scheduler.verdicts = {"long": LineTooLong("send less")}
    insert(db, row_of("", request="{"), row_of("long"), row_of("fine"))
    scheduler.round_after()
    (_, damaged), (_, too_long) = unsent(db)
    assert "request is invalid" in damaged
    assert "send less" in too_long


def test_an_outage_is_reported_and_counts_against_no_row(db, scheduler):
    insert(db, row_of("a"))
    for verdict in (Unavailable("not now"), "postponed"):
        scheduler.verdicts = {"a": verdict}
        scheduler.round_after()
        assert (unsent(db), scheduler.relay.problem) == ([(0, None)], "not now")
    scheduler.verdicts = {}
    scheduler.round_after()
    assert (unsent(db), scheduler.relay.problem) == ([], "")


def test_only_a_frameworks_task_creates_its_queue(db, scheduler):
    insert(db, *(row_of(name, queue=name, creates_queue=name != "typo") for name in ("mail", "typo", "secret")))
    scheduler.round_after()
    assert unsent(db) == [(1, NO_QUEUE.format("typo")), (1, "forbidden: ask an admin")]


def test_old_and_resent_rows_are_looked_up_in_the_history(db, scheduler):
    scheduler.verdicts = {"resent": "deleted"}
    runs = insert(db, row_of("new"), row_of("old", created_at=NOW - DAY), row_of("resent", attempts=1))
    scheduler.round_after()
    assert scheduler.rechecked == ["old", "resent"]
    assert db.rows("SELECT run_id FROM dida_outbox ORDER BY id") == [(runs[0],), (runs[1],)]


def test_another_relay_takes_over_when_the_lease_expires(db, scheduler):
    insert(db, row_of("a"))
    scheduler.new_relay().run_round()
    insert(db, row_of("b"))
    assert scheduler.round_after(2) == []
    assert scheduler.round_after(2) == [["b"]]


def test_only_the_owner_cleans_up_and_only_what_was_sent_a_week_ago(db, scheduler):
    scheduler.verdicts = {"unsent": "refused"}
    kept = insert(db, row_of("unsent", created_at=NOW - 99 * DAY), row_of("", sent_at=NOW - 6 * DAY))
    insert(db, *(row_of("", sent_at=NOW - 8 * DAY) for _ in range(4)))
    scheduler.is_owner = False
    assert scheduler.round_after() == []
    assert db.rows("SELECT COUNT(*) FROM dida_outbox") == [(6,)]
    scheduler.is_owner = True
    for _ in range(5):
        scheduler.round_after()
    assert [run for (run,) in db.rows("SELECT run_id FROM dida_outbox ORDER BY id")] == kept
    assert not scheduler.relay.problem


@pytest.mark.parametrize(("orm", "backend"), [("sqlalchemy", "sqlite")])
def test_each_row_is_measured_once_and_only_by_the_relay_that_sends_it(site, db, scheduler, monkeypatch):
    measured = []

    def length(text):
        measured.append(text)
        return len(text)

    site.engine.dispose()
    sqlalchemy.event.listen(site.engine, "connect", lambda driver, _: driver.create_function("length", 1, length))
    monkeypatch.setattr("dida.sql.relay.MAX_ROUND_SECONDS", -1)  # there is time for one batch
    monkeypatch.setattr(backlog, "BATCH_BYTES", 1)
    insert(db, *map(row_of, "abcde"))
    for input in "abcde":
        assert scheduler.round_after() == [[input]]
        scheduler.new_relay().run_round()
    assert len(measured) == 5


@pytest.mark.parametrize(("orm", "backend"), [("sqlalchemy", "sqlite")])
@pytest.mark.parametrize("error", [60 * DAY, -60 * DAY])
def test_a_relay_with_a_wrong_clock_makes_no_row_expire(db, scheduler, error):
    insert(db, row_of("", sent_at=NOW - DAY), row_of("new"))
    db.execute("INSERT INTO dida_receipts (step_key, run_id, created_at) VALUES ('step', 'gone', :now)", now=NOW)
    for scheduler.clock_error in (error, 0):
        scheduler.now = NOW + scheduler.clock_error
        for _ in range(3):
            scheduler.round_after(1)
    assert db.rows("SELECT COUNT(*) FROM dida_outbox WHERE sent_at IS NOT NULL") == [(2,)]
    assert db.rows("SELECT run_id FROM dida_receipts WHERE step_key = 'step'") == [("gone",)]
