"""The scheduler's answer to a relay's batch."""

from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred, succeed

from dida.errors import BadRequest, Unavailable
from dida.protocols.wire.history import DELETED, Entry
from dida.protocols.wire.relay import RelayRuns
from dida.protocols.wire.run_ids import outbox_run_id
from dida.protocols.wire.runs import OUTBOX_KEY, Run
from dida.scheduler.core.election import NotLeading
from dida.scheduler.server.relayed import accept_batch

A, B, C = KEYS = tuple(OUTBOX_KEY + name for name in "abc")
RUNS = tuple(Run("", ("echo",), id=key, durable=True) for key in KEYS)


def accept(recheck=(), endings=None, problem=""):
    """Return the pending admissions by key, and a list that receives the reply."""
    entries = {outbox_run_id(key): Entry(key, 0, ending, 0, 0) for key, ending in (endings or {}).items()}
    archiver = SimpleNamespace(
        problem=problem,
        is_copying=False,
        flush=lambda: succeed(None),
        read=lambda query: succeed(query()),
        archive=SimpleNamespace(get=lambda run, detail: entries.get(run)),
    )
    admitted, replies = {}, []
    accepting = accept_batch(
        RelayRuns(RUNS, recheck), lambda run: admitted.setdefault(run.id, Deferred()), archiver, 7.0
    )
    Deferred.fromCoroutine(accepting).addBoth(replies.append)
    return admitted, replies


def test_runs_are_admitted_together_and_answered_after_the_commit():
    admitted, replies = accept()
    assert tuple(admitted) == KEYS
    admitted[B].errback(BadRequest("no queue"))
    admitted[C].errback(Unavailable("full"))
    assert replies == []
    admitted[A].callback(None)
    assert replies[0].object == {"refused": {B: "no queue"}, "postponed": {C: "full"}, "time": 7.0}


def test_an_archived_or_deleted_run_does_not_start_again():
    admitted, replies = accept(KEYS, {A: 0, B: DELETED})
    assert list(admitted) == [C]
    admitted[C].callback(None)
    assert replies[0].object == {"deleted": [B], "time": 7.0}


def test_a_broken_history_holds_back_only_the_rows_that_need_it():
    admitted, replies = accept((A, B), problem="the disk is full")
    admitted[C].callback(None)
    assert list(replies[0].object["refused"]) == [A, B]


def test_a_change_of_leader_fails_the_whole_batch():
    admitted, replies = accept()
    for each in admitted.values():
        each.errback(NotLeading("deposed"))
    assert replies[0].check(NotLeading)


def test_a_run_without_an_outbox_key_is_refused():
    with pytest.raises(ValueError, match="must be durable, and have a key"):
        RelayRuns((Run("", ("echo",), durable=True),))
