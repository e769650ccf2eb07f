"""The durable workload: chains and flows that are queued, scheduled, cancelled and retried, with two schedulers."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import Any

from dida.protocols.wire.chains import Execute
from dida.protocols.wire.durable import ChangeSchedule, Retry, Signal
from dida.protocols.wire.flows import Turn
from dida.protocols.wire.messages import Ok, Reply, Request
from dida.protocols.wire.runs import Cancel, Run
from dida.protocols.wire.settings import build
from dida.scheduler.core.tasks import Work
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.ledger.store.rows import RUNNING
from dida.scheduler.ledger.store.table import Table
from tools.sweeps.simulator.audit import FRESH_RETRY_ID, QUEUES, SCHEDULE, Audit
from tools.sweeps.simulator.decisions import DecidingClients
from tools.sweeps.simulator.ended import EndedClients
from tools.sweeps.simulator.flows import FLOWS, REDONE_FLOW, SIGNALS
from tools.sweeps.simulator.live import LiveClients
from tools.sweeps.simulator.needs import TASKS
from tools.sweeps.simulator.node import Node
from tools.sweeps.simulator.operators import (
    BLOCKER,
    GATE,
    INITIAL,
    PROGRAMS,
    SENDER,
    SQL_STEP,
    STALLER,
    TILLS,
    WAITER,
    Done,
)
from tools.sweeps.simulator.periodic import PeriodicClients
from tools.sweeps.simulator.process import Process
from tools.sweeps.simulator.redos import RedoClients
from tools.sweeps.simulator.releases import Releases
from tools.sweeps.simulator.results import ResultClients
from tools.sweeps.simulator.runs import LOST_MESSAGE_TIMEOUT, SimulatedRuns
from tools.sweeps.simulator.scheduler import STORAGE, Scheduler
from tools.sweeps.simulator.sql import SqlSteps
from tools.sweeps.simulator.tasks import TaskClients
from tools.sweeps.simulator.waits import WaitingClients

LEADER_FAULTS = ("dies", "stops", "seems dead", "pauses", "pauses", "is cut off", "is cut off")
LEADER_FAULT_SECONDS = (0.1, 4.0, 4.5, 5.0, 6.0, 7.0)
"""The possible durations of a leader's crash, pause or network outage, in seconds.

Some are shorter than a failover takes, and some are longer.
"""


class DurableRuns(SimulatedRuns):
    """A simulator workload that submits durable runs, and a few non-durable ones. It replaces `SimulatedRuns`."""

    initial = INITIAL | dict.fromkeys((*TILLS, GATE), "0")
    _thinking_until = _faults_end = _stall = 0.0

    def _new_schedulers(self) -> Sequence[Scheduler]:
        self._releases = Releases(self, self.packing_rng, self._kill)
        self.audit = Audit(self, self._releases)
        self._ended = EndedClients(self, self._submit, self.audit, self.packing_rng)
        self._results = ResultClients(self, self._submit, self.audit, self.packing_rng)
        self.audit.after_commit = self._ended.on_commit
        self._live = LiveClients(self, self._submit, self.audit.has)
        self._deciding = DecidingClients(self, self._submit)
        self._sql = SqlSteps(self, self._submit, lambda run: self.audit.jobs[run])
        self._tasks = TaskClients(self, self._submit, self.audit)
        self._periodic = PeriodicClients(self, self._submit, self.audit)
        self._waits = WaitingClients(self, self._submit, self.audit)
        self._redos = RedoClients(self, self._submit)
        self.candidates = [Scheduler(name, self, failover=True) for name in ("sc1", "sc2")]
        return self.candidates

    @property
    def _count(self) -> int:
        return self.plan.durable

    def begin(self) -> None:
        self._faults_end = self.cluster.now + self.plan.faults
        for queue in QUEUES:
            self._submit(queue)
        self._submit(SCHEDULE, lambda reply: self._end_schedule())
        self.cluster.at(self.rng.uniform(1, 4), self._depose)
        self._live.begin()
        self._deciding.begin()
        self._sql.begin()
        self._tasks.begin()
        self._periodic.begin()
        self._waits.begin()
        self._redos.begin()
        self._ended.begin()
        self._results.begin()
        self._releases.begin(self.candidates)
        self.slowness.begin()
        super().begin()

    def settle(self) -> None:
        self.cut.clear()
        super().settle()
        self.slowness.end()

    def end(self) -> None:
        """Let the steps that are still running make their calls, then stop the schedulers and their heartbeats."""
        if self.plan.run_links:
            self.wrong += self.links.check_leadership(self._terms)
        self.cluster.run(self._thinking_until + LOST_MESSAGE_TIMEOUT)
        for candidate in self.candidates:
            candidate.alive = False

    def _terms(self) -> list[int]:
        states = [each.machine.election.state for each in self.candidates if each.alive]
        return [state.leader.term for state in states if state.certain and state.leader]

    def unfinished(self) -> list[str]:
        return self.audit.open + super().unfinished()

    def thinking_time(self) -> float:
        """Return a random delay before a step's storage call, in seconds. Some are long enough to outlast a leader."""
        seconds = 0.0 if self.calm else self.rng.choices((0.0, 0.3, 5.0), (24, 8, 1))[0] * self.rng.uniform(0.5, 1.2)
        seconds, self._stall = max(seconds, self._stall), 0.0
        self._thinking_until = max(self._thinking_until, self.cluster.now + seconds)
        return seconds

    def judge(self) -> list[str]:
        live = () if self.audit.open else self._live.judge(self.audit.table(), self.audit.jobs)
        endings = () if self.audit.open else self._deciding.judge(self.audit.jobs)
        commits = () if self.audit.open else self._sql.judge(self.audit.jobs)
        tasks = () if self.audit.open else self._tasks.judge(self.audit.jobs)
        sendings = () if self.audit.open else self._periodic.judge(self.audit.jobs)
        redos = () if self.audit.open else self._redos.judge(self.audit.jobs)
        return [*self.audit.judge(), *live, *endings, *commits, *tasks, *sendings, *redos, *super().judge()]

    # --- clients --------------------------------------------------------------------------------

    def _submit(self, request: Request, then: Callable[[Ok], None] = lambda reply: None, delay: float = 0.0) -> None:
        if isinstance(request, Run) and request.durable:
            request = self._ended.with_key(request)
        super()._submit(request, then, delay)

    def _end_schedule(self) -> None:
        self._submit(ChangeSchedule("pause", SCHEDULE.name), delay=0.0 if self.calm else 0.8 * self.plan.faults)

    def _start(self, number: int, programs: Sequence[str] = ()) -> None:
        rng = self.rng
        if rng.random() < 0.2:  # the audit accounts for every transfer
            super()._start(number, [name for name in PROGRAMS if name != "transfer"])
        chain = tuple(rng.choices([*PROGRAMS, *["transfer"] * 3], k=rng.randint(1, 3)))
        flow = (
            rng.choice(["saga", "relay", *(each for each in FLOWS if each not in ("talker", REDONE_FLOW))])
            if rng.random() < 0.4
            else ""
        )
        request = build(
            Run,
            input="in",
            operator=(flow,) if flow else chain,
            id=f"c{number}",
            durable=True,
            queue=rng.choice(["", *(queue.name for queue in QUEUES)]),
            queue_key=rng.choice("aabc"),
            priority=rng.choice((0, 0, 0, 1)),
            delay=rng.choice((0.0, 0.0, 0.0, 2.0)),
            run_deadline=None if flow == "listener" else rng.choice((None, None, None, 0.5, 5.0)),
        )
        self._submit(request, self._acknowledged)
        for rival in range(rng.choice((0, 0, 0, 0, 1, 2))):
            self._submit(Run("in", ("cashier",), id=f"c{number}.{rival}", durable=True), self._acknowledged)

    def _acknowledged(self, reply: Ok) -> None:
        run, rng = reply.words[0], self.rng
        self.audit.on_acknowledged(run)
        if self.audit.jobs[run].operator == "listener":
            self._signal(run, SIGNALS)
            return
        if rng.random() < 0.3:
            self._submit(Cancel(run), delay=rng.expovariate(2))
        if rng.random() < 0.5:
            fresh = rng.random() < 0.3
            self._submit(Retry(run, fresh=fresh, id=FRESH_RETRY_ID if fresh else "resume"), delay=rng.uniform(0.3, 2))

    def _signal(self, run: str, values: str) -> None:
        if values:
            signal = Signal(run, "next", values[0], id=values[0])
            self._submit(signal, lambda reply: self._signal(run, values[1:]), self.rng.choice((0.0, 0.3, 2.0)))

    # --- faults ---------------------------------------------------------------------------------

    def _choose(self, nodes: list[Node]) -> Node:
        """Choose a storage node that is up, if there is one, as clients do.

        Otherwise a standby could keep timing out, and would never take over.
        """
        return super()._choose([node for node in nodes if node.replica and not node.paused] or nodes)

    def _victim(self) -> Process:
        leaders = [each for each in self.candidates if each.machine.election.state.certain]
        return self.rng.choice(leaders if leaders and self.rng.random() < 0.07 else list(self.workers.values()))

    def on_update(self, worker: Process, run: str, call: int, asked: float) -> None:
        """Handle a step's storage update, and sometimes start a network partition in the middle of the step.

        The partition separates the leading scheduler from the storage, and the step's worker from the standby
        scheduler. A client then cancels the run through the new leader.
        """
        super().on_update(worker, run, call, asked)
        standby, leader = self._by_role()
        job = self.audit.jobs.get(run.partition("~")[0])
        is_half_done = job is not None and not job.parent and (job.operator, call) == ("two", 2)
        is_whole = leader.alive and standby.alive and (leader.name, STORAGE) not in self.cut and not self.staged
        may_cut = self.cluster.now + 7.5 < self._faults_end and not self.plan.starved
        if job and is_half_done and is_whole and may_cut and self.rng.random() < 0.4:
            self.cluster.say(f"{leader.name} IS CUT OFF with {worker.name}, which has {run}")
            self.cut.clear()
            self.cut |= {(leader.name, STORAGE), (standby.name, worker.name), (worker.name, standby.name)}
            self._stall, self.staged = 6.0, True
            self._submit(Cancel(job.id), delay=LOST_MESSAGE_TIMEOUT)
            self.cluster.at(7.5, self._end_staging)

    def _tick(self) -> None:
        acting = [each.name for each in self.candidates if each.alive and each.machine.election.state.is_sole_leader]
        assert len(acting) < 2, f"{acting} may dispatch steps at the same time"
        reserved = set(self.reserved_workers)
        if reserved and any(each.alive and each.there <= reserved for each in self.candidates):
            running = (job for job in map(self.audit.jobs.__getitem__, self.audit.open) if job.phase == RUNNING)
            self.audit.stranded.update(job.execution_id for job in running)
        super()._tick()

    def _end_staging(self) -> None:
        self.cut.clear()
        self.staged = False

    def _by_role(self) -> list[Scheduler]:
        return sorted(self.candidates, key=lambda each: each.alive and each.machine.election.state.certain)

    def _stop(self, leader: Scheduler, seconds: float) -> None:
        def stop() -> Work[None]:
            yield from leader.machine.election.release()
            self._kill(leader, [seconds])

        leader.tasks.start(stop())

    def _depose(self) -> None:
        """Inject a random leader fault: kill, stop or pause it, make it seem dead, or cut it off from the storage.

        In the last case, each worker may also lose its link to one of the two schedulers. Some runs are cancelled too,
        and the next fault is scheduled. Nothing happens in the fault-free phase, or during a partition from
        `on_update`.
        """
        if self.calm or self.staged:
            return
        standby, leader = self._by_role()
        fault, seconds = self.rng.choice(LEADER_FAULTS), self.rng.choice(LEADER_FAULT_SECONDS)
        self.cluster.say(f"{leader.name} {fault} for {seconds} s")
        if fault == "dies":
            self._kill(leader, [seconds])
        elif fault == "stops":
            leader.do(leader.life, partial(self._stop, leader, seconds))
        elif fault == "seems dead":
            leader.refuses_until = self.cluster.now + seconds
        elif fault == "pauses":
            self._pause(leader, seconds)
        else:
            self.cut.add((leader.name, STORAGE))
            for worker in () if self.plan.starved else self.workers:
                other = self.rng.choice((leader, standby))
                other.broken_at[worker] = self.cluster.now
                self.cut |= {(other.name, worker), (worker, other.name)}
            self.cluster.at(seconds, self.cut.clear)
        for job in map(self.audit.jobs.__getitem__, self.audit.open):  # the successor ends steps behind its back
            is_spared = job.flow or job.parent or job.operator in (*TASKS, SENDER, BLOCKER, WAITER, STALLER)
            if job.began and not is_spared and self.rng.random() < 0.3:
                self._submit(Cancel(job.id), delay=LOST_MESSAGE_TIMEOUT)
        self.cluster.at(seconds + self.rng.uniform(0.5, 3), self._depose)

    # --- workers --------------------------------------------------------------------------------

    def program(self, request: Execute) -> Generator[tuple[str, ...], Any, str]:
        if request.assignment.operator == SQL_STEP:
            return self._sql.attempt(request).__await__()
        if request.assignment.operator in TASKS:
            return self._tasks.attempt(request)
        if request.assignment.operator in (SENDER, BLOCKER):
            return self._periodic.attempt(request.assignment.operator)
        if request.assignment.operator in (WAITER, STALLER):
            return self._waits.attempt(request)
        return super().program(request)

    def answer_turn(self, worker: Process, turn: Turn, then: Callable[[dict[str, Any] | None], None]) -> None:
        self.audit.on_turn(worker.name, turn)
        self.audit.atomic.answer(worker, turn, then)

    def receive(self, worker: Process, request: Execute) -> Reply:
        self.cluster.say(f"{worker.name} gets {request.meta.run} in epoch {request.epoch}")
        self.audit.on_dispatch(worker.name, request)
        return super().receive(worker, request)

    def on_begin(self, worker: Process, request: Execute) -> None:
        if request.durable_step and self.plan.starved:
            self.slowness.on_begin(worker, request, self.audit.jobs)

    def take(self, scheduler: Scheduler, run: ExecutionRecord, log: list[Done]) -> None:
        if run.durable_step is None:
            super().take(scheduler, run, log)
        else:
            self.cluster.say(f"{run.id} DONE in epoch {run.epoch}")
            self.audit.logs[run.durable_step.term, run.id] = log

    def new_table(self) -> Table:
        return self.audit.long_rows.new_table()

    def on_ledger(self, request: Request, reply: Reply | None) -> None:
        self.audit.on_request(request) if reply is None else self.audit.on_reply(request, reply)
