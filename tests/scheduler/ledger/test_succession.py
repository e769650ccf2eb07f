"""Evidence against a leader counts only for its own term."""

import pytest

from dida.scheduler.ledger.leading.succession import TAKEOVER, Leader, Succession


def leader(term, **fields):
    return Leader("a:1", "life", term, (), **fields)


def watching(row):
    succession = Succession()
    succession.on_read(row, 0.0, 0.0)
    return succession


@pytest.mark.parametrize("term", [1, 2])
def test_a_late_refusal_of_an_earlier_leader_is_ignored(term):
    it = watching(leader(2))
    it.on_ping(2, False, 0.1)
    it.on_ping(term, True, 0.2)
    assert it.is_due(0.3, False, False) == (term == 2)


def test_the_standby_that_lost_the_race_does_not_depose_the_winner():
    it = watching(leader(1))
    it.on_ping(1, False, 0.1)
    it.on_ping(1, True, 0.2)
    it.on_read(leader(2), 0.3, 0.3)
    assert not it.is_due(0.3, False, False)
    it.on_ping(2, True, 0.4)
    assert not it.is_due(0.4, False, False)


def test_the_longer_lease_of_a_busy_leader_is_awaited():
    assert watching(leader(1, busy=6.0)).leases_end("b:1") == TAKEOVER + 6.0


@pytest.mark.parametrize("is_removed", [True, False])
def test_a_removed_server_shortens_the_wait(is_removed):
    it = watching(row := leader(1))
    it.on_read(row, 0.5, TAKEOVER)
    assert it.is_due(TAKEOVER, False, is_server_removed=is_removed) == is_removed
