"""The limits of the ids that are remembered outside receipts: those of read signals, and of calls about plain runs."""

import pytest

from dida.protocols.wire.messages import Ok
from dida.protocols.wire.runs import Cancel
from dida.scheduler.core import repetitions
from dida.scheduler.core.repetitions import FirstReplies
from dida.scheduler.ledger.store.rows import Marker
from dida.scheduler.ledger.store.table import Table
from dida.scheduler.ledger.workflows.history import REMEMBERED_SIGNALS, History
from tools.harness.leaders import LeadingScheduler


@pytest.mark.parametrize(("id", "lifetime"), [("0123456789abcdef:1", 3600), ("key", 86_400)], ids=["id", "key"])
def test_a_reply_in_memory_lasts_an_hour_for_a_generated_id_and_a_day_for_a_key(id, lifetime):
    leader = LeadingScheduler()
    replies, request = FirstReplies(leader.machine.election), Cancel("run", once=id)
    replies.keep_in_memory(request, Ok())
    leader.clock.advance(lifetime - 1)
    assert replies.find(request)
    leader.clock.advance(2)
    assert replies.find(request) is None


def test_one_reply_too_many_in_memory_displaces_the_oldest(monkeypatch):
    monkeypatch.setattr(repetitions, "MAX_CACHED_REPLIES", 2)
    replies = FirstReplies(LeadingScheduler().machine.election)
    requests = [Cancel("run", once=key) for key in "abc"]
    for request in requests:
        replies.keep_in_memory(request, Ok())
    assert [request for request in requests if replies.find(request)] == requests[1:]


def test_a_restart_carries_over_the_ids_of_the_latest_hundred_signals():
    history = History(Table({}), "run")
    ids = [str(number) for number in range(REMEMBERED_SIGNALS + 1)]
    for id in ids:
        history.append(Marker("signal", id, "name"))
    assert [marker.id for marker in history.carried_over()] == ids[1:]
