"""A stopping leader stores the outcomes that it has taken, since their workers have ended and cannot repeat them."""

from unittest.mock import Mock

import pytest

from dida.scheduler.core.effects import AskLedger, Log
from dida.scheduler.server.node import SchedulerNode
from tests.scheduler.core.support import running
from tools.harness.leaders import LeadingScheduler


def leave(leader):
    """Stop a scheduler that has no standby. Return a list that is empty for as long as it waits."""
    node = Mock(machine=leader.machine, election=leader.machine.election, driver=Mock(run=leader.start))
    node._other_schedulers.return_value = []
    ended = SchedulerNode.leave(node)
    return [None] if ended is None else ended


@pytest.mark.parametrize("is_behind_a_heartbeat", [False, True])
def test_an_outcome_outlasts_a_stall_of_the_storage(is_behind_a_heartbeat):
    leader = LeadingScheduler()
    job, request = running(leader)
    leader.delay(AskLedger)
    if is_behind_a_heartbeat:
        leader.tick(1.5)
    leader.end(request)

    ended = leave(leader)
    leader.tick(5)
    assert not ended
    leader.release()
    assert ended
    assert "may run again" not in str(leader.performed(Log))
    leader.restart()
    assert leader.ledger.jobs.all[job.id].phase == "done"


def test_it_says_so_if_it_has_to_give_up():
    leader = LeadingScheduler()
    _, request = running(leader)
    leader.delay(AskLedger)
    leader.end(request)
    ended = leave(leader)
    leader.tick(60)
    assert ended
    assert "may run again" in str(leader.performed(Log)[-1])


def test_it_does_not_wait_for_the_storage_if_it_has_nothing_to_store():
    leader = LeadingScheduler()
    running(leader)
    leader.delay(AskLedger)
    leader.tick(1.5)
    assert leave(leader)
