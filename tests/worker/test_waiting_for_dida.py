"""A timeout is wall-clock time less the waits for DIDA, and a durable step outlasts an outage."""

import os
import time
from threading import Event
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock, deferLater

from dida.errors import DidaError, Unavailable
from dida.protocols.line_client import ReconnectingClient
from dida.protocols.wire.chains import CancelStep, DurableStep, Ended, Failed
from dida.protocols.wire.live import NO_ROOM
from dida.protocols.wire.messages import Error, Fence, Read, Write
from dida.worker.core import attempts, effects, step
from dida.worker.core.budget import BRIEF_WAIT, Budget, Timeout
from dida.worker.core.state import WorkerState
from dida.worker.runner import loader, thread_times, turns
from dida.worker.server import holding, live
from tests.support.engines import LocalEngine
from tests.support.fakes import until
from tests.worker.support import waiting_for_dida
from tests.worker.support.waiting_for_dida import (
    AWAY,
    OUTAGE,
    durable,
    outlast,
    put,
    reactor,
    refuse,
    request_of,
)

stage = waiting_for_dida.stage


# --- the clock ------------------------------------------------------------------------------------


@pytest.mark.parametrize(("flexible", "left"), [(True, 49.0 - 2 * BRIEF_WAIT), (False, 9.0)])
def test_overlapping_waits_stop_the_default_deadline_once_and_a_given_one_never(flexible, left):
    budget = Budget(request_of(flexible=flexible), 0.0)
    budget.begin_wait("a", "the storage", 10.0)
    budget.begin_wait("b", "the storage", 20.0)
    budget.end_wait("a", 30.0)
    budget.end_wait("b", 50.0)
    assert budget.left(51.0) == pytest.approx(left)


def test_a_timeout_is_extended_by_the_waits_of_its_own_attempt():
    budget = Budget(request_of(), 0.0)
    budget.begin_wait("before", "a turn", 0.0)
    budget.end_wait("before", 100.0)
    timeout = Timeout(budget, 5.0, 100.0)
    budget.begin_wait("during", "the storage", 102.0 - BRIEF_WAIT)
    assert timeout.extension(105.0) == pytest.approx(3.0)
    budget.end_wait("during", 142.0)
    assert timeout.extension(143.0) == pytest.approx(2.0)
    assert timeout.extension(145.1) == 0


def test_a_given_deadline_ends_the_extensions_and_the_waiting():
    budget = Budget(request_of(left=8.0, flexible=False), 0.0)
    timeout = Timeout(budget, 5.0, 0.0)
    budget.begin_wait("call", "the storage", 0.0)
    assert (timeout.extension(5.0), budget.may_wait(5.0)) == (3.0, True)
    assert (timeout.extension(8.0), budget.may_wait(8.0)) == (0, False)


def test_quick_calls_are_the_steps_own_time():
    budget = Budget(request_of(), 0.0)
    timeout = Timeout(budget, 1.0, 0.0)
    for number in range(1000):
        budget.begin_wait(number, "the storage", number / 1000)
        budget.end_wait(number, (number + 1) / 1000)
    assert timeout.extension(1.0) == 0


def test_a_loop_that_always_has_several_calls_in_flight_times_out():
    budget = Budget(request_of(), 0.0)
    timeout = Timeout(budget, 1.0, 0.0)
    for number in range(110):  # each call takes 0.1 s
        budget.end_wait(number - 10, number / 100)
        budget.begin_wait(number, "the storage", number / 100)
    assert timeout.extension(1.1) == 0


@pytest.mark.parametrize(("code", "is_over"), [("line-too-long", True), ("bad-request", True), ("unavailable", False)])
def test_defaults_wait_for_an_absent_leader_but_not_for_one_that_refuses_them(code, is_over):
    clock, request, outcomes = Clock(), request_of(), []
    state = WorkerState("w1", "life", clock.seconds, Mock())
    held = holding.HeldSteps(clock, state, Mock(ask=lambda *arguments: succeed(Error(code))), 2**20, Mock())
    state.budgets[budget := Budget(request, 0.0)] = request
    Deferred.fromCoroutine(held.keep_defaults(request, budget, "[]")).addBoth(outcomes.append)
    clock.pump([1.0] * 100)
    assert [isinstance(each.value, DidaError) for each in outcomes] == [True] * is_over


def test_an_absent_leader_is_awaited_for_a_permit_until_the_run_is_cancelled():
    request = request_of(durable_step=DurableStep("r1", 1, limited=True), failures=1)
    budget = Budget(request, 0.0)
    work = attempts.Attempts(WorkerState("w1", "life", lambda: 0.0, Mock()), request, budget).execute()
    assert isinstance(next(work), effects.Ask)
    for _ in range(attempts.MAX_PERMIT_REFUSALS + 1):
        assert isinstance(work.throw(Unavailable("away")), effects.Pause)
        assert isinstance(next(work), effects.Ask)
    budget.stopping = True
    with pytest.raises(effects.StepFailed, match="was stopped"):
        work.send(AWAY)


def test_a_long_wait_is_a_problem_of_the_worker():
    clock, request = Clock(), request_of()
    state = WorkerState("w1", "life", clock.seconds, Mock())
    held = holding.HeldSteps(clock, state, Mock(), 2**20, Mock())
    state.budgets[budget := Budget(request, 0.0)] = request
    with budget.waiting("the storage", clock.seconds):
        assert held.problems() == []
        clock.advance(holding.LONG_WAIT)
        assert held.problems() == ["1 step has been waiting for the storage for over 10 s"]
    assert held.problems() == []


# --- on a worker ----------------------------------------------------------------------------------


@pytest.fixture
def refused_writes(monkeypatch):
    """The writes so far. Each is refused before it reaches a socket, so that no try can fail of a late reply."""
    refused, usual = [], ReconnectingClient.send

    def send(link, request, timeout, take):
        if isinstance(request, Write):
            refused.append(request)
            take(AWAY)
        else:
            usual(link, request, timeout, take)

    monkeypatch.setattr(ReconnectingClient, "send", send)
    return refused


@pytest.mark.parametrize(
    ("options", "is_async"),
    [
        ("", False),
        ("timeout=1", False),
        ("timeout=1", True),
        pytest.param("timeout=1, isolation='process'", False, marks=pytest.mark.system),
        pytest.param("timeout=1, isolation='pool'", False, marks=pytest.mark.system),
        pytest.param("timeout=1, engine='dask'", False, marks=pytest.mark.system),
    ],
)
@pytest_twisted.ensureDeferred
async def test_a_call_waits_with_one_id_and_the_body_runs_once(stage, options, is_async):
    if "dask" in options:
        worker = stage.start("w1", engines={"dask": LocalEngine()})
        worker.storage_client.deadline = 0.3
        worker.operators.engines._links["dask"].busy_until = float("inf")  # its process may be slow to start
    put(stage, options, f"{'await ' * is_async}ctx.storage.write('k', 'v')", is_async)
    refused = await outlast(stage, durable(stage), Write)
    made = [each for each in stage.storage.requests() if isinstance(each, Write)]
    assert len(made) == len({each.id for each in (*refused, *made)}) == 1


@pytest.mark.parametrize("kind", [Fence, Read], ids=["the fence", "the second copy"])
@pytest_twisted.ensureDeferred
async def test_what_precedes_and_follows_a_step_waits_too(stage, kind, monkeypatch):
    monkeypatch.setattr(attempts, "FENCE_SECONDS", 0.3)
    monkeypatch.setattr(step, "SECURE_SECONDS", 0.3)
    put(stage)
    await outlast(stage, durable(stage, ask=True), kind)


@pytest_twisted.ensureDeferred
async def test_a_given_deadline_ends_the_wait(stage):
    put(stage, "timeout=0.5")
    refuse(stage, Write)
    failed = await stage.outcome(durable(stage, left=2.0, flexible=False))
    assert "the run's deadline; it was waiting for the storage" in failed.reason
    await deferLater(reactor, 0.6)  # the call's last round


@pytest_twisted.ensureDeferred
async def test_cancellation_ends_the_wait(stage, refused_writes):
    put(stage)
    await stage.send(request := durable(stage))
    await until(lambda: refused_writes)
    await stage.ask("w1", CancelStep(request.meta.run, gently=True))
    await until(lambda: stage.told.failed)
    assert "it is away" in stage.told.failed[0].reason


@pytest_twisted.ensureDeferred
async def test_a_plain_run_does_not_wait(stage, refused_writes):
    put(stage)
    assert "it is away" in await stage.reason("op@w1", input="")


@pytest_twisted.ensureDeferred
async def test_a_loop_of_quick_calls_times_out(stage):
    put(stage, "timeout=0.3", "while True: ctx.storage.write('k', 'v')")
    assert "did not return within 0.3 s" in (await stage.outcome(durable(stage))).reason


@pytest.mark.parametrize("body", ["ctx.emit('last')", "ctx.once('name', int)"])
@pytest_twisted.ensureDeferred
async def test_a_step_waits_for_the_leader(stage, body, monkeypatch):
    monkeypatch.setattr(live, "LEADER_TIMEOUT", 0.2)
    stage.workers["w1"].storage_client.deadline = 0.1
    put(stage, "timeout=1", body)
    stage.told.refusal = AWAY
    await stage.send(durable(stage))
    await until(lambda: stage.told.refused)
    await deferLater(reactor, OUTAGE)
    stage.told.refusal = None
    await until(lambda: stage.told.outcomes)
    assert isinstance(stage.told.outcomes[0], Ended), stage.told.outcomes


@pytest_twisted.ensureDeferred
async def test_a_leader_without_room_is_no_outage(stage):
    stage.workers["w1"].storage_client.deadline = 0.1
    put(stage, "", "ctx.once('name', int)")
    stage.told.refusal = Error("unavailable", ("no room",), NO_ROOM)
    assert isinstance(await stage.outcome(durable(stage, left=30.0)), Failed)


@pytest.mark.system
@pytest.mark.parametrize("isolation", ["process", "pool"])
@pytest_twisted.ensureDeferred
async def test_the_import_in_a_steps_own_process_is_not_its_time(stage, isolation):
    slow = f"if os.getpid() != {os.getpid()}: time.sleep({OUTAGE})"
    stage.put(f"import dida\n{slow}\n@dida.operator(timeout=1, isolation={isolation!r})\ndef op(ctx) -> None: ...\n")
    assert isinstance(ended := await stage.outcome(durable(stage)), Ended), ended


# --- a machine that is short of CPU ---------------------------------------------------------------


@pytest.mark.parametrize("is_busy", [True, False])
@pytest_twisted.ensureDeferred
async def test_an_import_gets_more_time_only_while_its_thread_is_busy(is_busy, monkeypatch):
    begun, imported, clock = Event(), Event(), Clock()
    clock.callFromThread = reactor.callFromThread
    monkeypatch.setattr(loader, "find_target", lambda *arguments: begun.set() or imported.wait(30))
    monkeypatch.setattr(loader, "thread_times", lambda id: thread_times.ThreadTimes(clock.seconds() * is_busy))
    imports = loader.Loader(clock, 0.2)
    finds = [Deferred.fromCoroutine(imports.find(name, 60.0, None)) for name in ("first", "behind it")]
    await until(begun.is_set)
    clock.pump([0.01] * 80)
    imported.set()
    for found in finds:
        if is_busy:
            assert await found
        else:
            with pytest.raises(effects.StepFailed, match="takes too long to import"):
                await found
    imports.threads.stop()


@pytest_twisted.ensureDeferred
async def test_a_stall_of_the_reactor_fails_no_step_that_waits_for_a_busy_import(monkeypatch):
    clock, begun, imported = Clock(), Event(), Event()
    clock.callFromThread = reactor.callFromThread
    monkeypatch.setattr(loader, "find_target", lambda *arguments: begun.set() or imported.wait(30))
    monkeypatch.setattr(loader, "thread_times", lambda id: thread_times.ThreadTimes(clock.seconds()))
    imports = loader.Loader(clock, 30.0)
    first = Deferred.fromCoroutine(imports.find("first", 600.0, None))
    await until(begun.is_set)
    clock.advance(5)
    second = Deferred.fromCoroutine(imports.find("behind it", 600.0, None))
    clock.pump([1] * 26 + [60] + [1] * 40)
    imported.set()
    assert await first
    assert await second
    imports.threads.stop()


@pytest.mark.parametrize("is_starved", [True, False])
@pytest_twisted.ensureDeferred
async def test_a_turn_gets_back_the_time_for_which_it_had_no_core(is_starved, monkeypatch):
    monkeypatch.setattr(turns, "MIN_STARVATION_SECONDS", 0.0)
    monkeypatch.setattr(
        thread_times, "thread_times", lambda id: thread_times.ThreadTimes(0, time.monotonic() * is_starved)
    )
    flows = turns.Turns(reactor, Mock(), limit=0.2)

    def work():
        for _ in range(60):
            time.sleep(0.01)
        return SimpleNamespace(fatal="")

    turned = await flows._bounded(Mock(file="flow.py"), work, 30.0)
    assert ("without waiting" in turned.fatal) != is_starved
    flows.stop()
