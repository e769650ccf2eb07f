"""Which steps wait for the repair of code that cannot be loaded, without processes."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from dida.errors import Unavailable
from dida.protocols.wire.flows import Turn
from dida.worker.core.attempts import Attempts
from dida.worker.core.effects import NotLoaded, StepFailed
from dida.worker.core.step import MAX_PASSES, REPAIR_INTERVAL
from dida.worker.runner.code.loading import AmbiguousOperator, BrokenFile, NoOperator, NoSuchOperator
from dida.worker.runner.finding import find_target
from dida.worker.server.driver import StepTask
from dida.worker.server.versions import Versions


def failure_of(error, *, is_durable=True, deployment="", attempt=1):
    code, task = Mock(), Mock()
    code.find.side_effect = error("why")
    task._driver.tasks = set()
    task._outlast_code = AsyncMock()
    task._driver.versions.run = AsyncMock(side_effect=lambda *_: find_target(code, "greet", deployment))
    request = Mock(call=None, code=deployment, assignment=SimpleNamespace(attempt=attempt))
    request.durable_step = SimpleNamespace() if is_durable else None
    with pytest.raises(StepFailed) as failure:
        StepTask._attempt(task, Mock(request=request)).send(None)
    return failure.value


@pytest.mark.parametrize("error", [BrokenFile, NoSuchOperator])
def test_only_a_durable_step_waits_for_its_code(error):
    assert failure_of(error).retry_after == REPAIR_INTERVAL
    assert failure_of(error, is_durable=False).retry_after is None


@pytest.mark.parametrize("error", [NoOperator, AmbiguousOperator])
def test_an_invalid_operator_fails(error):
    assert failure_of(error).retry_after is None


def test_deployed_code_is_first_offered_to_other_workers():
    first = failure_of(BrokenFile, deployment="v1")
    assert (first.lack, first.retry_after) == ("deployment v1", None)
    last = failure_of(BrokenFile, deployment="v1", attempt=MAX_PASSES + 1)
    assert (last.lack, last.retry_after) == ("", REPAIR_INTERVAL)


def test_the_first_turn_of_a_flow_waits_too():
    versions = Mock(run=AsyncMock(side_effect=NotLoaded("why")))
    with pytest.raises(Unavailable, match="could not be loaded: why") as refusal:
        Versions.answer(versions, Turn("r1", "order", "1.1", 0, ())).send(None)
    assert refusal.value.object == {"wait": "import"}


@pytest.mark.parametrize(("position", "waits"), [(0, True), (1, False)])
def test_a_short_deadline_does_not_fail_a_run_that_has_not_executed(position, waits):
    request = SimpleNamespace(durable_step=SimpleNamespace(position=position))
    budget = Mock(exempt=False, stopping=False, left=lambda now: 1.0)
    failure = NotLoaded("why")
    with nullcontext() if waits else pytest.raises(NotLoaded, match="past the run's deadline"):
        assert Attempts(Mock(), request, budget)._requested(failure, REPAIR_INTERVAL) == REPAIR_INTERVAL
