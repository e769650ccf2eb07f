"""Who hears of an attempt's waits for DIDA, and when they end."""

from functools import partial
from unittest.mock import Mock

import pytest_twisted
from msgspec.structs import replace
from twisted.internet.task import Clock

from dida.base.conflicts import OUTDATED
from dida.functions.middleware import Middleware
from dida.protocols.wire.chains import Parent
from dida.protocols.wire.journal import History
from dida.protocols.wire.messages import Write
from dida.testing.memory import MemoryClient, MemoryStorage
from dida.worker.core.budget import Budget
from dida.worker.core.state import WorkerState
from dida.worker.runner import finding
from dida.worker.runner.policy import Hooks
from dida.worker.server import holding
from dida.worker.server.run_storage import RunStorage
from tests.worker.test_waiting_for_dida import durable, outlast, put, request_of, stage  # noqa: F401


def test_the_scheduler_hears_of_a_wait_while_it_lasts():
    clock, pool, request = Clock(), Mock(), request_of(left=60.0)
    state = WorkerState("w1", "life", clock.seconds, Mock())
    state.budgets[budget := Budget(request, 0.0)] = request
    holding.HeldSteps(clock, state, pool, 2**20, Mock()).watch(request)
    clock.advance(1)
    assert not pool.send.called
    budget.begin_wait("call", "the storage", clock.seconds())
    clock.advance(100)
    ((run, left, _),) = pool.send.call_args.args[2].steps
    assert (run, round(left)) == ("r1", 59)


def test_a_wait_that_an_attempt_leaves_behind_does_not_stop_the_clock_of_the_next():
    request = request_of()
    storage = RunStorage(MemoryClient(MemoryStorage()), request.meta, 10.0, History(request))
    storage.budget = budget = Budget(request, storage.now())
    budget.begin_wait("left behind", "an import", storage.now())
    storage.close("its process has died")
    assert budget.oldest_wait is None


@pytest_twisted.ensureDeferred
async def test_middleware_does_not_take_an_outage_for_a_timeout(stage, monkeypatch):  # noqa: F811
    seen = []

    def around():
        try:
            yield
        except TimeoutError:
            seen.append("a timeout")
            raise
        seen.append("the return")

    monkeypatch.setattr(finding, "operator_of", partial(finding.operator_of, hooks=Hooks((Middleware(around),))))
    put(stage, "timeout=1")
    await outlast(stage, durable(stage), Write)
    assert seen == ["the return"]


@pytest_twisted.ensureDeferred
async def test_an_atomic_step_joins_the_line_of_a_reserved_record_without_using_a_retry(stage):  # noqa: F811
    put(stage, "atomic=True, retries=2", "ctx.state.update('k', int, lambda n: n + 1, default=0)")
    request = replace(durable(stage, left=30.0), parent=Parent("r1", term=1, lines=True, reserved_keys=("k",)))
    failed = await stage.outcome(request)
    assert (failed.awaited, failed.postponement.failures) == ({"k": OUTDATED}, 0)
    assert (stage.folder / "bodies").read_text() == "x"
