"""What names a system, and when an outbox degrades the status."""

import pytest

from dida.protocols.wire.outbox import Backlog, ReportOutbox
from dida.scheduler.ledger.declared import identity
from dida.scheduler.ledger.declared.outboxes import (
    OUTBOX_EXPIRY_SECONDS,
    RELAY_TIMEOUT_SECONDS,
    REPORT_LIFETIME,
    Outboxes,
)
from dida.scheduler.ledger.store.rows import KnownOutbox
from dida.scheduler.ledger.store.table import Table

IDLE = ReportOutbox("shop", "relay1", Backlog("live"))


@pytest.fixture
def table():
    table = Table({})
    identity.establish(table, "sc1", "/srv/data", "live")
    return table


def reloaded(table):
    return Table(table.flush()[0])


@pytest.mark.parametrize(
    ("scheduler", "home", "name"),
    [("sc1", "/srv/data", "live"), ("sc2", "/other", "live"), ("sc1", "", "live"), ("sc1", "/laptop/data", "new")],
)
def test_a_system_keeps_its_name_unless_its_data_was_copied(table, scheduler, home, name):
    table = reloaded(table)
    identity.establish(table, scheduler, home, "new")
    assert identity.name_of(table) == name


@pytest.mark.parametrize("is_separate", [False, True])
def test_every_recovery_renames_the_system_and_a_separate_one_succeeds_nobody(table, is_separate):
    identity.rename_after_recovery(table, "token", is_separate)
    identity.establish(table, "sc1", "/spare/data", "new")
    name = identity.name_of(table)
    assert name != "live"
    assert identity.succeeds(name, "live") == identity.succeeds(name, "live.earlier") == (not is_separate)
    assert not identity.succeeds("live", name)


@pytest.mark.parametrize(
    ("backlog", "problem", "expected"),
    [
        (Backlog("live", unsent=1, oldest_wait=60), "", "unsent for over a minute"),
        (Backlog("other"), "", "belongs to another system"),
        (None, "connection refused", "is failing: connection refused"),
    ],
)
def test_a_problem_is_reported_until_it_is_solved(table, backlog, problem, expected):
    outboxes = Outboxes(table, 0)
    outboxes.on_report(ReportOutbox("shop", "relay1", backlog, problem), 0)
    (found,) = outboxes.problems(0)
    assert expected in found
    outboxes.on_report(ReportOutbox("shop", "relay1", Backlog("live", unsent=1, oldest_wait=59)), 1)
    assert outboxes.problems(1) == []


def test_a_working_relay_does_not_hide_a_failing_one(table):
    outboxes = Outboxes(table, 0)
    outboxes.on_report(ReportOutbox("shop", "relay2", None, "wrong password"), 0)
    outboxes.on_report(IDLE, 1)
    assert outboxes.problems(1)
    outboxes.on_report(IDLE, REPORT_LIFETIME)
    assert not outboxes.problems(REPORT_LIFETIME)


def test_a_new_leader_misses_the_relays_until_workers_have_long_run_without_them(table):
    Outboxes(table, 0).on_report(IDLE, 0)
    table = reloaded(table)
    outboxes = Outboxes(table, 0)
    assert "no worker is relaying" in outboxes.problems(RELAY_TIMEOUT_SECONDS)[0]
    outboxes.tick(OUTBOX_EXPIRY_SECONDS, has_workers=False)
    assert outboxes.problems(OUTBOX_EXPIRY_SECONDS)
    outboxes.tick(2 * OUTBOX_EXPIRY_SECONDS, has_workers=True)
    assert not outboxes.problems(2 * OUTBOX_EXPIRY_SECONDS)
    assert not table[KnownOutbox]


def test_nothing_is_stored_during_an_upgrade():
    table = Table({})
    outboxes = Outboxes(table, 0)
    outboxes.on_report(IDLE, 0)
    assert "are upgraded" in outboxes.problems(0)[0]
    assert table.flush()[0] == {}


def test_a_recovered_system_does_not_miss_a_database_that_was_restored_under_another_name(table):
    Outboxes(table, 0).on_report(IDLE, 0)
    identity.rename_after_recovery(table, "token", is_separate=False)
    outboxes = Outboxes(table, 0)
    assert outboxes.names == ["shop"]
    outboxes.on_report(ReportOutbox("shop_restored", "relay1", Backlog("live")), 0)
    assert outboxes.names == ["shop_restored"]


def test_databases_with_one_name_are_told_apart(table):
    def report(token, location, unsent=0):
        backlog = Backlog("live", unsent, oldest_wait=60)
        return outboxes.on_report(ReportOutbox("default", location, backlog, token=token, location=location), 0)

    outboxes = Outboxes(table, 0)
    assert [report("shop", "a", unsent=1), report("blog", "b")] == ["default", "default-2"]
    assert [len(each["problems"]) for each in outboxes.listing(0)["outboxes"]] == [1, 0]
    outboxes = Outboxes(reloaded(table), 0)
    assert report("blog", "moved") == report("", "b") == report("recreated", "b") == "default-2"
    assert outboxes.names == ["default", "default-2"]
