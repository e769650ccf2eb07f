"""Long and queued work finishes, runs once, and fails only for the limit that it really hit."""

import socket
from pathlib import Path

import pytest
import pytest_twisted

from dida.base.addresses import Address, StorageAddress
from dida.scheduler.core import election
from dida.scheduler.executions import placement, recovery, reported
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.recovery import MAX_SUSPECTED_CRASHES
from dida.scheduler.executions.scheduling import LeastActive
from dida.scheduler.server.keeping import open_folder
from tests.scheduler.server.support import define
from tests.support.fakes import refused, the_reactor, until

pytestmark = pytest.mark.slow
reactor = the_reactor()


def gate(system):
    """Return a statement that blocks an operator, and a function that releases it."""
    file = Path(system.folder, "go")
    return f"while not os.path.exists({str(file)!r}): time.sleep(0.01)", file.touch


async def submit(system, line):
    return (await system.ask(f"run {line}")).words[0]


@pytest_twisted.ensureDeferred
async def test_waiting_for_a_thread_does_not_use_up_the_default_deadline(system):
    calls = define(system, "Job", "time.sleep(0.2)")
    system.start(1, deadline=1.0)
    runs = [await submit(system, f"{number} Job") for number in range(32)]
    assert [(await system.ask(f"result {run}")).words for run in runs] == [("done", "+")] * 32
    assert len(calls()) == 32


@pytest.mark.parametrize("options", ["timeout = 60", "retries = 1"])
@pytest_twisted.ensureDeferred
async def test_the_default_deadline_allows_for_declared_limits(system, options):
    define(system, "Long", "time.sleep(1.3)", options)
    system.start(deadline=1.0)
    assert (await system.run("13 Long AddOperator")).words[0] == "done"


@pytest_twisted.ensureDeferred
async def test_a_runs_own_deadline_overrides_the_default(system):
    """In both directions, and whatever the operator declares."""
    block, release = gate(system)
    define(system, "Long", block, "timeout = 60")
    system.start(deadline=0.1)
    assert (await system.run('13 NapOperator {"run_deadline": 60}')).words[0] == "done"
    state, reason = (await system.run('13 Long {"run_deadline": 0.3}')).words
    release()
    assert state == "failed"
    assert "the run's" in reason


@pytest_twisted.ensureDeferred
async def test_a_failed_run_does_not_start_later(system):
    block, release = gate(system)
    calls = define(system, "Job", block)
    system.start(1)
    busy = [await submit(system, "busy Job") for _ in range(4)]
    await until(lambda: len(calls()) == 4)  # steps that wait for the first import can be overtaken
    state, reason = (await system.run('late Job {"run_deadline": 1.5}')).words
    release()
    assert state == "failed"
    assert "free thread" in reason
    for run in busy:
        await system.ask(f"result {run}")
    await until(lambda: not system.workers[0].steps.in_hand)
    assert calls() == ["busy"] * 4


def test_a_step_that_was_only_queued_is_not_blamed_for_dead_workers():
    executions, places = Executions(LeastActive(), "life"), {"w1": ("localhost", 1)}
    executions.policy.on_worker("w1")
    run = placement.start_run(executions, "", ["A"], {}, places, 0.0)
    for _ in range(2 * MAX_SUSPECTED_CRASHES):
        reported.on_holding(executions, "w1", run.id, 100.0, True, 0.0)
        assert recovery.on_lost(executions, run, places, 0.0) is None
    assert [recovery.on_lost(executions, run, places, 0.0) for _ in range(MAX_SUSPECTED_CRASHES)][-2:] == [None, run]


@pytest_twisted.ensureDeferred
async def test_the_original_error_comes_before_the_non_determinism(system):
    define(system, "Stamp", "self.storage.write('t', str(time.time())); raise ConnectionError('down')", "retries = 3")
    system.start()
    reason = (await system.run("13 Stamp")).words[1]
    assert 0 < reason.index("ConnectionError: down") < reason.index("not deterministic")


@pytest_twisted.ensureDeferred
async def test_an_orderly_restart_resumes_at_the_unfinished_step(system, tmp_path):
    def keeping(runs=None):
        return open_folder(str(tmp_path / "data"), "sc1", runs or Executions(LeastActive(), "unused"), reactor)

    block, release = gate(system)
    charges, waits = define(system, "Charge", "pass"), define(system, "Wait", block)
    scheduler = system.start(1, keeping=keeping())
    run = await submit(system, "13 Charge Charge Wait")
    await until(lambda: waits() and len(scheduler.executions[run].confirmed) == 2)
    system.workers[0].stop()
    await scheduler.stop()
    release()
    system.nodes.clear()
    for name in ("w1", "sc1"):
        await system.ports.pop(name).close()
    kept = keeping()
    kept.load(system.start(1, life="next", keeping=kept).executions, reactor.seconds())
    result = await system.ask(f"result {run}")
    await system.nodes.pop().stop()
    assert result.words == ("done", "+++")
    assert len(charges()) == 2


@pytest_twisted.ensureDeferred
async def test_no_run_starts_while_the_storage_has_not_said_whether_code_is_deployed(system):
    define(system, "Job", "pass")
    system.start(1, storage=[StorageAddress(1, "s1", refused())])
    system.scheduler.election._began -= 3600
    reply = await system.ask('run 0 Job {"deadline": 0.2}')
    assert reply.code == "unavailable" and "whether code is deployed" in reply.words[0]


@pytest_twisted.ensureDeferred
async def test_that_refusal_does_not_wait_for_a_paused_storage(system, monkeypatch):
    monkeypatch.setattr(election, "PROBE_TIMEOUT", 600.0)
    with socket.create_server(("127.0.0.1", 0)) as paused:
        system.start(1, storage=[StorageAddress(1, "s1", Address(*paused.getsockname()))])
        reply = await system.ask('run 0 Job {"deadline": 0.2}')
    assert reply.code == "unavailable"
