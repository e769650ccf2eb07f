"""Runs that wait for their queue's own limit are not delayed by the lack of one worker."""

from unittest.mock import Mock

import pytest

from dida.protocols.wire.durable import ChangeQueue
from dida.scheduler.core.demand import has_waiting_work
from tools.harness.ledgers import StoredLedger


@pytest.mark.parametrize("limits", [{}, {"concurrency": 1}])
def test_a_queue_with_a_limit_can_be_left_out(limits):
    it = StoredLedger(room=1)
    it.answer(ChangeQueue("set", "q", **limits))
    for _ in range(5):
        it.submit(queue="q")
    it.advance(1)
    assert has_waiting_work(Mock(open=()), it.ledger, ["w1"])
    assert has_waiting_work(Mock(open=()), it.ledger, ["w1"], with_limited_queues=False) == (not limits)
