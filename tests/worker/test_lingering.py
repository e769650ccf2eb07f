"""For how long a worker lets the code of an abandoned attempt count against a limit."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from dida.protocols.wire.chains import MAX_LINGER_SECONDS, DurableStep
from dida.protocols.wire.records import Meta
from dida.worker.core.budget import Budget
from dida.worker.hosts.connection import Connection
from dida.worker.hosts.process import EXCLUSIVE_STUCK_AFTER, RunnerProcess
from dida.worker.runner import messages as m
from dida.worker.runner.code.source import CodeSource
from dida.worker.runner.policy import ExecutionPolicy
from dida.worker.server.lingering import LOOK_INTERVAL, Lingering
from tests.support.runs import step_request


def request_of(exclusive=True):
    return replace(step_request(Meta("r1~0.0", "host:2")), durable_step=DurableStep("r1", 0, exclusive=exclusive))


@pytest.mark.parametrize("stops", [True, False])
def test_code_counts_until_it_stops_or_its_time_is_up(stops):
    clock, running = Clock(), [True]
    lingering = Lingering(clock)
    lingering.add(request_of(), lambda: bool(running))
    waiting = Deferred.fromCoroutine(lingering.wait("r1~0.0"))
    clock.advance(MAX_LINGER_SECONDS - 2)
    assert (lingering.has("r1~0.0"), lingering.has("r2~0.0"), waiting.called) == (True, False, False)
    if stops:
        running.clear()
    clock.pump([LOOK_INTERVAL if stops else 2, LOOK_INTERVAL, LOOK_INTERVAL])
    assert (lingering.has("r1~0.0"), waiting.called, clock.getDelayedCalls()) == (False, True, [])


@pytest.mark.parametrize("exclusive", [True, False])
def test_under_a_limit_a_cancelled_thread_retires_its_runner_long_before_its_timeout(exclusive):
    clock, request = Clock(), request_of(exclusive)
    runner = RunnerProcess(clock, m.Launch(CodeSource("."), 30.0, 0.0, 0), Mock(), Mock())
    runner.send = Mock()
    storage = Mock(now=clock.seconds)
    connection = Connection(request, ExecutionPolicy(3600.0), storage, 3600.0, Budget(request, 0.0), Mock())
    runner.begin(connection)
    clock.advance(100)
    connection.give_up("cancelled")
    clock.advance(EXCLUSIVE_STUCK_AFTER - 1)
    assert not runner.is_stuck()
    clock.advance(1)
    assert runner.is_stuck() == exclusive
