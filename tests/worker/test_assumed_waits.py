"""How a worker reports the wait of a thread that belongs to no step."""

from dida.protocols.wire.chains import RunWait
from dida.worker.core.awaited import AwaitedRuns
from dida.worker.core.budget import Budget
from tests.worker.support.waiting_for_dida import request_of


def test_the_scheduler_never_takes_it_for_the_steps_own_wait():
    budget = Budget(request_of(), 0.0)
    budget.assumed = AwaitedRuns()
    budget.assumed.begin(1, ["r7"], None, 0.0)
    assert budget.run_wait(1.0) == RunWait(("r7",), is_bounded=True, is_assumed=True)
