"""How a worker extends the deadline of a run whose step has a longer timeout."""

import pytest
import pytest_twisted
from msgspec.structs import replace

from dida.protocols.wire.chains import Holding
from dida.protocols.wire.messages import Ok, vocabulary
from dida.worker.server.holding import SHORT_DEADLINE, HeldSteps
from tests.support.fakes import until
from tests.worker.support.node import Listener, Stage

OPERATOR = """
import dida

@dida.operator(isolation="{isolation}", timeout=600)
def slow() -> None:
    {body}
"""


class Scheduler(Listener):
    vocabulary = vocabulary(*Listener.vocabulary.values(), Holding)
    longest = 0.0

    def cmd_holding(self, request):
        self.longest = max(self.longest, *(seconds for _, seconds, _ in request.steps))
        return Ok()


@pytest.mark.parametrize(
    ("isolation", "left", "expected"), [("pool", 60, []), ("pool", SHORT_DEADLINE - 1, [600]), ("thread", 60, [600])]
)
@pytest_twisted.ensureDeferred
async def test_a_step_in_a_runner_relies_on_the_snapshot_unless_time_is_short(
    tmp_path, monkeypatch, isolation, left, expected
):
    announced = []

    async def announce(self, request, seconds):
        announced.append(seconds)

    monkeypatch.setattr(HeldSteps, "announce", announce)
    scheduler = Scheduler()
    stage = Stage(tmp_path, told=scheduler)
    pool = stage.workers["w1"].operators.pool
    try:
        stage.put(OPERATOR.format(isolation=isolation, body=stage.block()))
        await stage.send(replace(stage.request("slow@w1", left=left), flexible=True))
        await until(lambda: scheduler.longest == 600)
        stage.unblock()
        await until(lambda: scheduler.ended)
    finally:
        stage.close()
        await until(lambda: not pool.pids)
    assert announced == expected
