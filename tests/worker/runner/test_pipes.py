"""A worker's side of a runner and the runner itself, joined by pipes in memory."""

import pytest
import pytest_twisted

from dida.worker.core.effects import RunnerLost, StepFailed
from dida.worker.hosts.pool import PoolProcess
from dida.worker.hosts.process import RunnerProcess
from dida.worker.runner import messages as m
from dida.worker.runner.shared import SharedRunner
from tests.support.fakes import until
from tests.worker.runner.support import Joined


@pytest.fixture(params=[RunnerProcess, PoolProcess])
def joined(request, tmp_path):
    joined = Joined(request.param, tmp_path)
    yield joined
    joined.stop()


@pytest_twisted.ensureDeferred
async def test_one_runner_takes_step_after_step(joined):
    assert [(await joined.execute("copies")).output for _ in range(2)] == ["2.1", "3.1"]
    assert joined.storage.values["b"] == "1"


@pytest_twisted.ensureDeferred
async def test_an_unawaited_call_fails_its_step_even_if_the_worker_has_answered(joined):
    def late_outcome(message, send=joined.send):
        if isinstance(message, m.Done):
            outcomes.append(lambda: send(message))
        else:
            send(message)

    outcomes = []
    joined.send = late_outcome
    attempt = joined.execute("unawaited")
    await until(lambda: outcomes and joined.storage.values["a"] == "2" and not joined.connection.storage.unanswered)
    outcomes[0]()
    with pytest.raises(StepFailed, match="await them"):
        await attempt


@pytest_twisted.ensureDeferred
async def test_concurrent_results_take_effect_in_the_order_of_their_calls(joined):
    """A replay answers them in that order, so the first execution must too."""
    joined.client.batch = 2
    for _ in range(20):
        assert (await joined.execute("concurrent")).output == "ab"


@pytest_twisted.ensureDeferred
async def test_only_a_step_that_shared_its_runner_is_blameless_for_its_loss(joined):
    attempt = joined.execute("sleeps")
    await until(lambda: joined.storage.values["a"] == "begun")
    joined.process.on_exit(-9)
    with pytest.raises(StepFailed, match="ended its process") as caught:
        await attempt
    assert isinstance(caught.value, RunnerLost) == isinstance(joined.runner, SharedRunner)
    last = []
    joined.send = last.append
    joined.runner.on_message(m.End(1, "lost"))
    await until(lambda: any(isinstance(each, m.Done) for each in last))
