"""However many packed results are deleted or replaced at once, a batch rewrites only a few packs."""

import pytest

from dida.errors import Unavailable
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.messages import LedgerCommit, Ok
from dida.protocols.wire.results import PutResult
from dida.scheduler.ledger.store import packs
from dida.scheduler.ledger.store.rows import DONE
from tools.harness.leaders import LeadingScheduler

KEYS = "k0", "k2", "k4"
"""Each is in another pack."""


@pytest.fixture
def leader(monkeypatch):
    monkeypatch.setattr(packs, "MAX_REWRITES", 1)
    made = LeadingScheduler()
    made.ledger.environment.pack_rows, made.ledger.environment.loose_rows = 2, 0
    for number in range(6):
        made.start(made.machine.results.put(PutResult(f"k{number}", "old")))
    made.tick(1.0)
    made.ledger.environment.loose_rows = 100
    made.effects.clear()
    return made


def packs_written(leader):
    commits = (query.request.writes for query in leader.asked(LedgerCommit))
    return [keys for writes in commits if (keys := [key for key in writes if key.startswith("Pack/")])]


def delete_all(leader, **fields):
    """The first is being committed while the others arrive."""
    leader.delay()
    return [leader.start(leader.machine.results.put(PutResult(key, **fields))) for key in ("other", *KEYS)][1:]


def test_further_deletions_wait_unacknowledged_for_the_next_batch(leader):
    replies = delete_all(leader)
    assert not any(replies)
    assert [bool(leader.ledger.results.get(key)) for key in KEYS] == [False, True, True]
    leader.release()
    assert all(isinstance(reply, Ok) for (reply,) in replies)
    assert not any(map(leader.ledger.results.get, KEYS))
    assert packs_written(leader) == [["Pack/Result/1"], ["Pack/Result/2"], ["Pack/Result/3"]]


def test_a_deletion_that_cannot_get_its_turn_in_time_is_refused(leader):
    replies = delete_all(leader, deadline=0.001)
    leader.release()
    assert isinstance(replies[2][0], Unavailable)
    assert leader.ledger.results.get(KEYS[2])


def test_a_success_that_replaces_a_packed_result_waits_with_it(leader):
    jobs = [leader.submit("a") for _ in KEYS]
    steps = [leader.reply(query) for query in leader.asked(Execute)]
    leader.delay()
    leader.start(leader.machine.results.put(PutResult("other")))
    for step, key in zip(steps, KEYS, strict=True):
        leader.end(step, result=PutResult(key, "new"))
    assert [job.phase == DONE for job in jobs] == [True, False, False]
    leader.release()
    assert all(job.phase == DONE for job in jobs)
    assert [leader.ledger.results.get(key).value for key in KEYS] == ["new"] * 3
    assert packs_written(leader) == [["Pack/Result/1"], ["Pack/Result/2"], ["Pack/Result/3"]]
