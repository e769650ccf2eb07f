"""Checks that whatever was accepted can finish or be removed, however full the storage is.

A seed fills a small storage with a backlog, whose tasks then fail while their service is down and the leader is killed.
Some seeds also lower the limit. After that the backlog must drain, with at most the help that the status advises.

Every fourth seed instead wakes workflows together, whose calls would take many times the storage's limit.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from random import Random
from typing import Any, NamedTuple

from twisted.internet.defer import Deferred

from dida.client.awaited import Client
from dida.errors import DidaError, Unavailable
from dida.scheduler.ledger.life.slow_lane import RETRIES_SHARE
from dida.storage.replication.state.room import LEDGER_BRAKE
from tools.sweeps.whole_system.faults import kill
from tools.sweeps.whole_system.seeds import Result, result_of, trying
from tools.sweeps.whole_system.trial import PASSING, Trial

MAX_MEMORY = 3 * 2**20
SMALL, LARGE = 1500, 30_000
STALL_SECONDS = 150.0
"""The backlog is stuck if no run has ended for so long. That is enough for the storage to drop its successes twice."""
PATIENCE_SECONDS = 400.0
"""After this time, a backlog that drains slowly is purged."""
CALL_SECONDS = 60.0
MAX_SECONDS = 3600.0
MAX_GROWTH = 2.5
"""The most data that the storage may hold, as a multiple of its first limit.

The steps and workflows that are under way when it becomes full still add their results and calls.
"""
FAN_OUT_SECONDS = 60.0
MAX_FAN_OUT_BYTES = 8 * 2**20
"""How far workflows that fan out may take the stored data above `LEDGER_BRAKE` and the slow lane's share."""


class Plan(NamedTuple):
    operators: list[str]
    input_sizes: list[int]
    result_size: int
    outage_seconds: float
    lowers_limit: bool
    removal: str
    """What the operator does during the outage: `purge`, `cancel`, or nothing."""


def plan_of(seed: int) -> Plan:
    rng = Random(f"{seed} plan")
    return Plan(
        rng.choice((["patient"], ["process"], ["impatient"], ["patient", "process", "impatient"])),
        rng.choice(([SMALL], [LARGE], [SMALL] * 9 + [LARGE])),
        rng.choice((0, 0, 5000)),
        rng.choice((0, 15, 45)),
        rng.random() < 0.25,
        rng.choice(("", "", "purge", "cancel")),
    )


class FanOut(NamedTuple):
    workflows: int
    calls: int
    input_size: int
    prefix: str
    """The start of each input. One that is not ASCII makes the storage count four bytes for each character."""
    kills_leader: bool


def fan_out_of(seed: int) -> FanOut:
    rng = Random(f"{seed} plan")
    sizes = (3, 300, LARGE), (30, 30, LARGE), (250, 6, LARGE), (20, 500, SMALL), (20, 1000, 2)
    return FanOut(*rng.choice(sizes), rng.choice(("", "€")), rng.random() < 0.5)


def play(seed: int, is_traced: bool = False) -> Result:
    """Play a seed in this process, which is of no further use afterwards."""
    plan = fan_out_of(seed) if seed % 4 == 3 else plan_of(seed)
    with trying(lambda: Trial(seed, is_traced=is_traced, max_memory=MAX_MEMORY)) as trial:
        work = Deferred.fromCoroutine(_fan_out(trial, plan) if isinstance(plan, FanOut) else _operate(trial, plan))
        work.addErrback(lambda failure: trial.wrong("the system stays usable", failure.getErrorMessage()))
        trial.run(MAX_SECONDS, lambda: work.called and not work.paused)
        trial.check(work.called, "the backlog ends", "it is still draining")
    return result_of(seed, trial, str(plan))


async def _operate(trial: Trial, plan: Plan) -> None:
    d = await trial.connect("operator")
    await d.pause_queue("default")
    runs = await _fill(trial, d, plan)
    trial.calls["runs"] += len(runs)
    if plan.lowers_limit:
        await _lower_limit(trial)

    if plan.outage_seconds or plan.removal != "purge":
        await _call(trial, lambda: d.resume_queue("default"))
    await trial.sleep(plan.outage_seconds)
    await kill(trial, trial.leader)
    if plan.removal == "purge":
        await _call(trial, lambda: d.purge_queue("default"))
    for run in runs if plan.removal == "cancel" else ():
        await _cancel(trial, run)
    await _call(trial, lambda: d.resume_queue("default"))

    trial.notes.append(("service", "up"))
    left = await _drain(trial, d)
    if left and "impatient" in plan.operators:  # failures are not dropped unasked, so they may take all the room
        await _call(trial, lambda: d.delete_runs(state="failed"))
        left = await _drain(trial, d)
    trial.check(not left, "the backlog drains", f"{left} of {len(runs)} runs are left: {await d.health()}")


async def _fan_out(trial: Trial, plan: FanOut) -> None:
    d = await trial.connect("operator")
    await d.pause_queue("default")
    runs = [await d.submit("campaign", plan.calls, plan.input_size, plan.prefix) for _ in range(plan.workflows)]
    trial.calls["runs"] += len(runs)
    await d.resume_queue("default")

    peak = await _peak(trial, FAN_OUT_SECONDS / 2)
    if plan.kills_leader:
        await kill(trial, trial.leader)
    peak = max(peak, await _peak(trial, FAN_OUT_SECONDS / 2))
    trial.say(f"the peak is {peak - MAX_MEMORY:,} bytes above the limit")
    trial.check(peak > MAX_MEMORY / 2, "the workflows fill the storage", peak)
    bound = (LEDGER_BRAKE + RETRIES_SHARE) * MAX_MEMORY + MAX_FAN_OUT_BYTES
    trial.check(peak < bound, "a fan-out is bounded", peak)

    for run in runs:
        await _cancel(trial, run)
    left = await _drain(trial, d, bound)
    trial.check(not left, "cancelled workflows end", f"{left} runs are left: {await d.health()}")


async def _peak(trial: Trial, seconds: float) -> int:
    """Let time pass, and return the most bytes that were stored meanwhile."""
    peak, ends = 0, trial.now + seconds
    while trial.now < ends:
        await trial.sleep(0.02)
        peak = max(peak, trial.nodes["s1"].replica.state.store.bytes)
    return peak


async def _fill(trial: Trial, d: Client, plan: Plan) -> list[Any]:
    runs = []
    while True:
        text = trial.rng.randbytes(trial.rng.choice(plan.input_sizes) // 2).hex()
        try:
            run = await d.options(durable=True).submit(trial.rng.choice(plan.operators), text, plan.result_size)
        except Unavailable as refusal:
            trial.check("drain" not in str(refusal), "a paused queue is not said to drain", refusal)
            return runs
        runs.append(run)


async def _lower_limit(trial: Trial) -> None:
    trial.max_memory = MAX_MEMORY * 2 // 3
    for id in trial.storage:
        await trial.stop(id)
        trial.start(id)
        await trial.sleep(5)


async def _cancel(trial: Trial, run: Any) -> None:
    try:
        await _call(trial, run.cancel)
    except DidaError as problem:
        trial.check(problem.code == "no-such-run", "a run can be cancelled", problem)


async def _call(trial: Trial, call: Callable[[], Awaitable[object]]) -> None:
    """Repeat a call while a failover may explain its errors."""
    ends = trial.now + CALL_SECONDS
    while True:
        try:
            await call()
        except PASSING:
            if trial.now >= ends:
                raise
            await trial.sleep(1)
        else:
            return


async def _drain(trial: Trial, d: Client, max_bytes: float = MAX_GROWTH * MAX_MEMORY) -> int:
    """Wait until no run is open, or the backlog is stuck. Return the number of open runs."""
    before, changed_at, purges_at = None, trial.now, trial.now + PATIENCE_SECONDS
    while trial.now < changed_at + STALL_SECONDS:
        await trial.sleep(5)
        if trial.now >= purges_at:
            await _call(trial, lambda: d.purge_queue("default"))
        jobs = trial.nodes[trial.leader].election.state.ledger.jobs
        stored = trial.nodes["s1"].replica.state.store.bytes
        trial.say(f"{jobs.open} open runs, {stored / MAX_MEMORY:.0%} stored, {'full' if jobs.halted else ''}")
        trial.check(stored < max_bytes, "the storage's growth is bounded", stored)
        if not jobs.open:
            break
        if (jobs.open, jobs.number) != before:
            before, changed_at = (jobs.open, jobs.number), trial.now
    return jobs.open
