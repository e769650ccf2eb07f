"""A wait in a thread that belongs to no step may have nothing to do with the step that reports it."""

import pytest

from dida.protocols.wire.chains import HOPELESS, Holding, RunWait
from tests.scheduler.core.support import Stopping


@pytest.mark.parametrize("is_assumed", [False, True])
def test_a_stop_interrupts_no_step_for_an_assumed_wait(is_assumed):
    leader = Stopping()
    leader.set_queue("pause")
    step, paused = leader.parent.execution_id, leader.submit("b")
    wait = RunWait((paused.id,), is_bounded=True, is_assumed=is_assumed)
    (reply,) = leader.report(Holding("w1", ((step, 60.0, False),), awaits={step: wait}, lenders=(step,)))
    assert (HOPELESS in reply.object) != is_assumed
