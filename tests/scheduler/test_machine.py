"""The scheduler's state machine, with a driver that only collects its effects."""

from types import SimpleNamespace

import pytest

from dida.addresses import Address, NodeAddress
from dida.chains.messages import Ended
from dida.chains.runs import Runs
from dida.chains.scheduling import LeastActive
from dida.scheduling.context import Context, FixedStorage
from dida.scheduling.effects import FenceRun
from dida.scheduling.machine import SchedulerMachine
from dida.scheduling.tasks import Tasks
from dida.wire.runs import Run


@pytest.mark.parametrize("waiting", ["cancellation", "verification"])
def test_a_discarded_machine_has_no_effects(waiting):
    """Python closes its procedures when it collects them. A simulated scheduler has crashed by then."""
    effects, runs = [], Runs(LeastActive(), "test")
    runs.policy.on_worker("w1")
    workers = SimpleNamespace(reachable={"w1": ("w1", 1)}, has=lambda step: True)
    me, tasks = NodeAddress("sc1", Address("sc1", 1)), Tasks(effects.append)
    machine = SchedulerMachine(Context(me, runs, workers, FixedStorage(), tasks, float, float, str))
    run = runs[machine.plain.start(Run("13", ("A",), id="again", retry=True)).words[0]]
    if waiting == "cancellation":
        tasks.start(machine.plain.cancel(run, 1.0), "a client")
    else:
        for _ in range(2):
            tasks.start(machine.on_report(Ended(run=run.id, chain=tuple(run.chain), epoch=run.epoch)), "a worker")
    assert sum(isinstance(each, FenceRun) for each in effects) == 1
    effects.clear()
    for work, _ in list(tasks._blocked.values()):
        work.close()
    assert effects == []
