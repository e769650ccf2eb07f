"""How much headroom running tasks get, and for how long a refused one is named."""

import pytest

from dida.errors import Unavailable
from dida.scheduler.ledger.queueing.capacity import REFUSAL_EXPIRY_SECONDS, Capacity
from tools.harness.ledgers import StoredLedger


def with_sender():
    it = StoredLedger(max_backlog=100_000)
    sender = it.submit()
    it.advance()
    return it, Capacity(it.jobs.all, it.ledger.environment), sender


def test_a_large_backlog_has_a_tenth_as_headroom():
    _, capacity, sender = with_sender()
    capacity.check(109_999, False, sender)
    with pytest.raises(Unavailable, match="the backlog is full"):
        capacity.check(110_000, False, sender)


def test_a_task_that_has_given_up_sending_is_no_longer_named():
    it, capacity, sender = with_sender()
    with pytest.raises(Unavailable):
        capacity.check(110_000, False, sender)
    assert sender in capacity.problems()[0]
    it.advance(REFUSAL_EXPIRY_SECONDS + 1)
    assert capacity.problems() == []
