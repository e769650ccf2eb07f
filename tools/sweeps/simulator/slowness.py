"""Nodes that are slow but not dead, and the check that their delay neither repeats a step nor fails a durable run.

A slow worker or scheduler sends and reads everything late, but never counts as silent. A slow storage node stays
within its ping timeout. Schedulers also stall for less than a takeover needs. Leaders still die and pause, and workers
die. No message between them is lost, though, and no worker is silent, since either is a reason to repeat a step.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from attrs import define

from dida import errors
from dida.protocols.wire.chains import Ended, Execute, Failed
from dida.scheduler.ledger.store.rows import Job
from dida.worker.core.effects import Report
from tools.sweeps.simulator.flows import root_of
from tools.sweeps.simulator.node import Node
from tools.sweeps.simulator.process import Process
from tools.sweeps.simulator.scheduler import World

LAGS = (0.0, 0.0, 0.3, 0.8, 1.6)
"""The possible delays in seconds of a slow worker's or scheduler's requests. Most requests time out after a second."""
STORAGE_LAGS = (0.0, 0.0, 0.03, 0.08)
STALLS = (0.3, 0.8, 1.5)
"""The seconds for which a scheduler gets no CPU."""
SCHEDULER_ABSENCE_SECONDS, ABSENT_SHARE = 95.0, 0.25
"""The seconds for which all schedulers may be paused after the faults, and the probability that they are.

The pause needs a plan with slow nodes, and a scheduler that has durable steps at that time.
"""
STORAGE_OUTAGE_SECONDS, OUTAGE_SHARE = 7.5, 0.15
"""The length of a storage outage in seconds, and the probability that it starts at a given step.

The outage lasts longer than the timeout of a storage call.
"""
OUTAGE_ERRORS = (errors.UNAVAILABLE, errors.UNKNOWN_OUTCOME)
MEAN_SPEED_CHANGE_INTERVAL = 0.6
"""The mean seconds until another node changes its speed."""
IN_FLIGHT_AFTER_DEATH_SECONDS = 2 * max(LAGS) + 0.5
"""The most seconds for which a message to or from a dead worker may be in flight after its death was noticed."""


@define
class _Execution:
    worker: Process
    life: int
    request: Execute
    began: float
    has_succeeded: bool = False


class Slowness:
    """The slow nodes of one simulation. It does nothing unless the plan has `starved`."""

    def __init__(self, world: World, rng: Random, pause: Callable[[Process, float], None]) -> None:
        self.is_planned = world.plan.starved
        self.is_away = False
        """True while all schedulers must stay paused, even if an earlier pause expires."""
        self._outage_ends: float | None = None
        self._faults_end = float("-inf")
        self._world = world
        self._rng = rng
        self._pause = pause
        self._lags: dict[str, float] = {}
        self._arrivals: dict[tuple[str, str], float] = {}
        self._executions: dict[str, _Execution] = {}
        """The latest execution of each durable step."""

    def begin(self) -> None:
        """Start changing the speed of random nodes, until the faults end."""
        if self.is_planned:
            self._faults_end = self._world.cluster.now + self._world.plan.faults
            self._change()

    def _change(self) -> None:
        world, rng = self._world, self._rng
        if world.calm:
            self._lags.clear()
            self.clear_storage_lags()
            return
        process, node = rng.choice([*world.workers.values(), *world.schedulers.values()]), rng.choice(self._nodes())
        self._lags[process.name], node.lag = rng.choice(LAGS), rng.choice(STORAGE_LAGS)
        world.cluster.say(f"{process.name} is LATE by {self._lags[process.name]} s, and {node.name} by {node.lag} s")
        if process.name not in world.workers and rng.random() < 0.3:
            self._pause(process, rng.choice(STALLS))
        world.cluster.at(rng.expovariate(1 / MEAN_SPEED_CHANGE_INTERVAL), self._change)

    def clear_storage_lags(self) -> None:
        """Remove the delays of all storage nodes at once."""
        for node in self._nodes():
            node.lag = 0.0

    def _nodes(self) -> list[Node]:
        return [node for cluster in self._world.clusters for node in cluster.nodes.values()]

    def end(self) -> None:
        """Occasionally pause all schedulers for longer than the default deadline of their steps."""
        world = self._world
        has_steps = any(each.alive and each.table.of_jobs for each in world.schedulers.values())
        if self.is_planned and has_steps and self._rng.random() < ABSENT_SHARE:
            world.cluster.say("all schedulers are AWAY")
            self.is_away = True
            for scheduler in world.schedulers.values():
                self._pause(scheduler, SCHEDULER_ABSENCE_SECONDS)
            world.cluster.run(world.cluster.now + SCHEDULER_ABSENCE_SECONDS - 0.001)
            self.is_away = False

    def reaches_storage(self, ends_step: bool) -> bool:
        """Return False during the simulated storage outage. It starts at most once, at the end of a durable step."""
        now = self._world.cluster.now
        may_begin = ends_step and self._outage_ends is None and now + STORAGE_OUTAGE_SECONDS < self._faults_end
        if may_begin and self._rng.random() < OUTAGE_SHARE:
            self._world.cluster.say("the storage is AWAY")
            self._outage_ends = now + STORAGE_OUTAGE_SECONDS
        return self._outage_ends is None or now >= self._outage_ends

    def delay(self, source: Process, target: Process, usual: float) -> float:
        """Return the seconds that a request takes. As on one connection, it overtakes no earlier one."""
        if not self.is_planned:
            return usual
        now, pair = self._world.cluster.now, (source.name, target.name)
        lag = max(self._lags.get(name, 0.0) for name in pair)
        self._arrivals[pair] = max(now + usual + lag, self._arrivals.get(pair, 0.0) + 1e-6)
        return self._arrivals[pair] - now

    # --- the rule -------------------------------------------------------------------------------

    def on_report(self, worker: Process, report: Report) -> None:
        """Check that a worker fails no durable step for lack of the storage. Raises AssertionError."""
        message, request = report.message, report.request
        if self.is_planned and isinstance(message, Failed) and request.durable_step and request.flexible:
            assert not any(code in message.reason for code in OUTAGE_ERRORS), (
                f"{message.run} has failed because the storage was away: {message.reason}"
            )
        if isinstance(message, Ended) and (last := self._executions.get(message.run)):
            last.has_succeeded |= (last.worker, last.request.epoch) == (worker, message.epoch)

    def on_begin(self, worker: Process, request: Execute, jobs: dict[str, Job]) -> None:
        """Record that a durable step begins. Raises AssertionError if it is repeated only because a node was slow."""
        run, last = request.meta.run, self._executions.get(request.meta.run)
        if last is not None and request.epoch < last.request.epoch:
            return  # it is fenced already
        self._executions[run] = _Execution(worker, worker.life, request, self._world.cluster.now)
        if last is None or request.durable_step is None or not self._is_intact(last):
            return
        job = jobs[request.durable_step.run]
        if job.deadline is not None or job.cancelling or job.settling or root_of(job, jobs).retry_id:
            return
        held = (each for each, _ in self._world.states[last.worker.name].steps.requests())
        is_running = any(each is last.request for each in held)
        may_have_lost_updates = any(cluster.ended for cluster in self._world.clusters)
        assert not (is_running or (last.has_succeeded and not may_have_lost_updates)), (
            f"{run} begins again on {worker.name}, although {last.worker.name} was only slow"
        )

    def _is_intact(self, execution: _Execution) -> bool:
        """Return True if no scheduler had a reason to abandon this execution.

        Its worker must be alive, and its run must not have been cancelled.
        """
        worker, world = execution.worker, self._world
        is_alive = worker.alive and worker.life == execution.life
        is_alive &= worker.death_noticed_at < execution.began - IN_FLIGHT_AFTER_DEATH_SECONDS
        return is_alive and not world.states[worker.name].steps.cancelled(execution.request.meta.run)
