"""Who hears of an attempt's waits for DIDA, and when they end."""

from functools import partial
from unittest.mock import Mock

import pytest
import pytest_twisted
from msgspec.structs import replace
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from dida.base.conflicts import OUTDATED
from dida.functions.middleware import Middleware
from dida.protocols.wire.chains import DurableStep
from dida.protocols.wire.journal import History
from dida.protocols.wire.messages import Write
from dida.testing.memory import MemoryClient, MemoryStorage
from dida.worker.core.budget import Budget
from dida.worker.core.state import WorkerState
from dida.worker.hosts.connection import Connection
from dida.worker.runner import finding
from dida.worker.runner.messages import AwaitingRun
from dida.worker.runner.policy import Hooks
from dida.worker.server import holding
from dida.worker.server.run_storage import RunStorage
from tests.worker.support.waiting_for_dida import durable, outlast, put, reactor, request_of, stage  # noqa: F401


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


@pytest.mark.parametrize("is_assumed", [False, True])
@pytest_twisted.ensureDeferred
async def test_a_wait_for_a_run_ends_with_its_attempt(stage, monkeypatch, is_assumed):  # noqa: F811
    """A runner that dies never reports the end of a wait. The step would then lend its slot while it is working."""
    execute, waits = Connection.execute, []

    async def leave_a_wait_open(connection, host, history):
        async def waiting_host(connection):
            work = Deferred.fromCoroutine(host(connection))
            connection._on_awaiting_run(AwaitingRun(connection._id, False, 0, ("child",), is_assumed=is_assumed))
            waits.append(connection.budget.run_wait(reactor.seconds()))
            return await work

        outcome = await execute(connection, waiting_host, history)
        waits.append(connection.budget.run_wait(reactor.seconds()))
        return outcome

    monkeypatch.setattr(Connection, "execute", leave_a_wait_open)
    put(stage)
    await stage.outcome(durable(stage, left=30.0))
    during, after = waits
    assert list(during.runs) == ["child"]
    assert after is None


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
    request = replace(durable(stage, left=30.0), durable_step=DurableStep("r1", term=1, reserved_keys=("k",)))
    failed = await stage.outcome(request)
    assert (failed.awaited, failed.postponement.failures) == ({"k": OUTDATED}, 0)
    assert (stage.folder / "bodies").read_text() == "x"
