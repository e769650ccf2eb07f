"""A plain run that is cancelled while an atomic step of it commits."""

import json

import pytest
import pytest_twisted
from twisted.internet.defer import Deferred

from dida.errors import BadRequest, Unavailable
from dida.protocols.wire.durable import Retry
from dida.protocols.wire.journal import MAX_CALLS
from dida.protocols.wire.messages import FIRST, Fenced, Journal, Ok
from tests.support.schedulers import Silent
from tools.harness.ledgers import StoredLedger


class Busy(Silent):
    def cmd_cancel(self, request):
        return Ok()


async def started(system, chain):
    system.start(0, (system.node("x1", Busy()),))
    return (await system.ask(f"run 13 {chain}")).words[0]


def commit(system, run, position, stop=False, shape=""):
    """Store what the commit of an atomic step leaves, whose worker has not reported yet."""
    call, id = position * MAX_CALLS + 1, f"{run}:{position + 1}"
    entries = [["o", call, f"out{position}", stop]]
    if shape:
        entries.append(["o", call, shape, None])
    journal = Journal(FIRST.number, FIRST.by, call, 0, "t", json.dumps(entries))
    system.storage.group.results[id], system.storage.group.journals[id] = Ok(("1.1",)), ("key", journal)


@pytest.mark.parametrize(
    ("positions", "stop", "reply", "result"),
    [
        ((), False, Ok(), ("failed", "cancelled, at A at position 0")),
        ((0,), False, Ok(), ("failed", "cancelled, at B at position 1")),
        ((0,), True, Ok(("ended",)), ("done", "out0")),
        ((0, 1), False, Ok(("ended",)), ("done", "out1")),
    ],
)
@pytest_twisted.ensureDeferred
async def test_a_step_that_has_committed_has_succeeded(system, positions, stop, reply, result):
    run = await started(system, "A B")
    waiting = system.ask(f"result {run}")
    for position in positions:
        commit(system, run, position, stop)
    assert await system.ask(f"cancel {run}") == reply
    told = await waiting
    assert (told.words, [step["output"] for step in told.object["steps"]]) == (result, [f"out{n}" for n in positions])
    assert system.storage.group.fenced[run] > FIRST
    executions = system.scheduler.executions
    assert executions[run].updated, "its journal is released"
    assert (executions.done, executions.failed, executions._bytes) == (
        result[0] == "done",
        result[0] == "failed",
        executions[run].bytes,
    )


@pytest_twisted.ensureDeferred
async def test_a_step_that_has_committed_keeps_its_shape(system):
    run = await started(system, "A")
    commit(system, run, 0, shape="[1]")
    await system.ask(f"cancel {run}")
    assert (await system.ask(f"result {run}")).object["output_shape"] == "[1]"


@pytest_twisted.ensureDeferred
async def test_nobody_hears_of_the_cancellation_before_the_storage_has_answered(system, monkeypatch):
    """If it does not answer, the reason says so."""
    run, fence = await started(system, "A"), Deferred()

    async def slow(*arguments):
        return await fence

    monkeypatch.setattr(system.scheduler.storage_client, "fence", slow)
    cancelled = system.ask(f"cancel {run}")
    assert (await system.ask(f'result {run} {{"timeout": 0}}')).code == "timed-out"
    fence.errback(Unavailable("away"))
    assert await cancelled == Ok()
    told = await system.ask(f'result {run} {{"detail": true}}')
    assert told.object["phase"] == "cancelled"
    assert told.words[1].endswith("position 0; the storage did not say whether that step has written")
    assert not system.scheduler.executions[run].untouched


def write(system, run, position, verb="w"):
    """Store what an update of a step that is not atomic leaves, or a note."""
    id, journal = f"{run}:{position + 10}", Journal(FIRST.number, FIRST.by, position * MAX_CALLS + 1, 0, verb)
    system.storage.group.results[id], system.storage.group.journals[id] = Ok(("1.1",)), ("key", journal)


@pytest.mark.parametrize(
    ("commits", "writes", "steps"),
    [
        ((), (), []),
        ((), ((0, "n"),), []),
        ((0,), (), ["out0"]),
        ((1,), ((0, "w"),), ["", "out1"]),
        ((), ((0, "w"),), None),
        ((), ((1, "w"),), None),
        ((0,), ((1, "w"),), None),
    ],
)
@pytest_twisted.ensureDeferred
async def test_a_retry_needs_no_fresh_if_nothing_that_it_repeats_has_written(system, commits, writes, steps):
    """Steps whose start was not reported yet count too. The retry has an id that is neither fenced nor cancelled."""
    run, stored = await started(system, "A B C"), StoredLedger()
    for position in commits:
        commit(system, run, position)
    for position, verb in writes:
        write(system, run, position, verb)
    await system.ask(f"cancel {run}")
    if steps is None:
        with pytest.raises(BadRequest, match="--fresh"):
            stored.ledger.take_over(system.scheduler.executions[run], Retry(run))
        return
    stored.ledger.take_over(system.scheduler.executions[run], Retry(run))
    assert stored.advance() == [run]
    job = stored.jobs.all[run]
    assert [step.output for step in job.steps] == steps
    assert job.execution_id not in (run, *system.storage.group.fenced)


@pytest_twisted.ensureDeferred
async def test_a_retry_sees_what_the_steps_before_have_written(system, monkeypatch):
    run = await started(system, "A")

    async def fence(*arguments):
        return [Fenced(after={"s1": 7})]

    monkeypatch.setattr(system.scheduler.storage_client, "fence", fence)
    await system.ask(f"cancel {run}")
    assert system.scheduler.executions[run].after == {"s1": 7}


@pytest.mark.parametrize("committed", [True, False])
@pytest_twisted.ensureDeferred
async def test_a_run_is_counted_once_its_outcome_is_final(system, monkeypatch, committed):
    run, answered = await started(system, "A"), Deferred()
    executions, fence = system.scheduler.executions, system.scheduler.storage_client.fence

    async def slow(*arguments):
        await answered
        return await fence(*arguments)

    def counts():
        return [
            executions.done,
            executions.failed,
            *(sum(executions.durations[state].counts) for state in ("done", "cancelled")),
        ]

    monkeypatch.setattr(system.scheduler.storage_client, "fence", slow)
    if committed:
        commit(system, run, 0)
    cancelled = system.ask(f"cancel {run}")
    await system.ask(f'result {run} {{"timeout": 0}}')
    meanwhile = counts()
    answered.callback(None)
    await cancelled
    assert (meanwhile, counts()) == ([0] * 4, [committed, not committed] * 2)


@pytest.mark.parametrize("committed", [False, True])
@pytest_twisted.ensureDeferred
async def test_the_storage_is_asked_about_a_run_that_passes_its_deadline(system, committed):
    run = await started(system, "A")
    if committed:
        commit(system, run, 0)
    system.scheduler.executions[run].ends = 0
    told = await system.ask(f"result {run}")
    assert told.words == ("done", "out0") if committed else "was not confirmed within" in told.words[1]
    assert (system.scheduler.executions.done, system.scheduler.executions.failed) == (committed, not committed)
