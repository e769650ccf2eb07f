"""Simulated runs: chains of operators over the simulated storage, with schedulers and workers that die and pause.

The code that limits a run's effects to those of one execution is real: the scheduler's machine (`dida.scheduler.core`),
the journal (`dida.protocols.wire.journal`) and the worker's steps (`dida.worker.core`). Messages and operators are
simulated: messages get lost and are sent again, and an operator is a generator that yields its storage calls. In the
end, each run's updates must be those of the execution whose outcome was accepted, and that execution's reads must fit
between them.

With two groups, each execution fences and writes both, and they crash independently.

The module is long because processes, messages and outcomes interact at every point.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from functools import partial
from random import Random
from typing import Any

from attrs import define
from msgspec.structs import replace

from dida import errors
from dida.base.records import is_step_execution
from dida.errors import DidaError, NoSuchRun, Unreachable
from dida.protocols.wire import grammar
from dida.protocols.wire.chains import Adopt, Ended, Execute, Failed, adoption, aged
from dida.protocols.wire.durable import Signal, Tree
from dida.protocols.wire.flows import Turn
from dida.protocols.wire.history import DeleteRuns
from dida.protocols.wire.live import AboutLiveRun
from dida.protocols.wire.messages import Epoch, Error, Fence, Fenced, Forget, Ok, Reply, Request, UpdateIf, Write
from dida.protocols.wire.results import GetResults, PutResult
from dida.protocols.wire.run_ids import computed
from dida.protocols.wire.runs import DONE, Cancel, ListRuns, Run
from dida.scheduler.core.ended import Ended as EndedRuns
from dida.scheduler.core.machine import Answer
from dida.scheduler.core.plain import UNKNOWN_WRITE_SUFFIX
from dida.scheduler.core.tasks import Work
from dida.scheduler.executions.execution_record import ExecutionRecord
from dida.scheduler.ledger.store.table import Table
from dida.storage.replication.records.store import Store
from dida.worker.core.deltas import Deltas
from dida.worker.core.effects import Report
from dida.worker.core.redo import MAX_REWINDS
from dida.worker.core.reports import Outcomes
from dida.worker.core.state import WorkerState
from tools.sweeps.simulator.bank import Bank
from tools.sweeps.simulator.followers import Followers
from tools.sweeps.simulator.needs import RESERVED_WORKER
from tools.sweeps.simulator.network import Cluster
from tools.sweeps.simulator.node import Node
from tools.sweeps.simulator.operators import ATOMIC, CHANCE, INITIAL, LIVE, PROGRAMS, Done
from tools.sweeps.simulator.plan import NEVER, Plan
from tools.sweeps.simulator.process import Later, Process
from tools.sweeps.simulator.refusals import SchedulerRefusals
from tools.sweeps.simulator.run_links import RunLinks
from tools.sweeps.simulator.scheduler import Scheduler
from tools.sweeps.simulator.slowness import IN_FLIGHT_AFTER_DEATH_SECONDS, Slowness

WORKERS = 3
STORAGE_ATTEMPT_TIMEOUT = 1.0
"""Time-out for one attempt of a storage call, in seconds."""
STORAGE_CALL_TIMEOUT = 6.0
"""The seconds after which a storage call that is still being retried may fail."""
LOST_MESSAGE_TIMEOUT = 0.5
"""The seconds after which the sender of a lost request stops waiting for the reply."""
RESEND_PAUSE_SECONDS = 0.1
"""Pause before a message is sent again, in seconds."""
STUCK = "was not confirmed within"
NO_ANSWER = (errors.UNAVAILABLE, errors.UNKNOWN_OUTCOME)


def result_of(done: Done) -> str:
    """Return a call's version and value as one string, which identifies its result.

    The version alone is not enough, because a restarted replica may reuse the version of a lost update.
    """
    return f"{done.version} {done.asked if done.value is None else done.value}"


@define(eq=False)
class Told:
    """A run's outcome as a scheduler accepted it, with the storage calls of its execution if it succeeded."""

    state: str
    output: str
    log: list[Done]
    there: list[tuple[str, str]]
    """The run's updates that the storage had when the outcome was accepted, as (key, version).

    It is empty for a durable step that failed.
    """
    by: str = ""
    """The name of the scheduler that accepted the outcome, or "" for a step of a durable run."""
    was_leading: bool = True
    is_gone: Callable[[], bool] = lambda: False
    """Tells whether the process that accepted the outcome has ended since."""


def _reply(answer: Callable[[], Reply | Later]) -> Reply | Later:
    try:
        return answer()
    except DidaError as problem:
        return Error(problem.code, problem.words, problem.object)


class SimulatedRuns:
    """The scheduler, the workers and the runs of one simulation."""

    initial = INITIAL

    def __init__(
        self,
        clusters: Sequence[Cluster],
        plan: Plan,
        rng: Random,
        wrong: list[str],
        execute: Callable[[SimulatedRuns, Process, Execute], None],
        bank: Bank,
        slow_rng: Random | None = None,
        packing_rng: Random | None = None,
    ) -> None:
        """Create the workers and schedulers.

        `execute` starts a step on a worker. `slow_rng` picks the slow nodes. `packing_rng` drives the tests in which
        the ledger compresses finished runs.
        """
        self.packing_rng = packing_rng or Random(0)
        self._execute = execute
        self.bank = bank
        self.clusters = clusters
        self.cluster = clusters[0]
        """The first group's cluster, which owns the clock and the event queue."""
        self.plan = plan
        self.rng = rng
        self.wrong = wrong
        self.calm = False
        self.staged = False
        """True while a scripted scenario is in progress, which random kills and pauses would spoil."""
        self.unanswered = 0
        self.refusals = SchedulerRefusals()
        self.workers = {f"w{n}": Process(f"w{n}") for n in range(1, WORKERS + 1)}
        self.reserved_workers: tuple[str, ...] = (RESERVED_WORKER,) * plan.reserved
        self.states = {name: self._new_state(worker) for name, worker in self.workers.items()}
        self.followers = Followers(self)
        self.slowness = Slowness(self, slow_rng or Random(0), self._pause)
        self.schedulers = {each.url: each for each in self._new_schedulers()}
        self.cut: set[tuple[str, str]] = set()
        """The (source, target) pairs of process names between which messages are now blocked."""
        self.links = RunLinks(self.cluster, plan)
        self.told: dict[str, Told] = {}
        self._withheld: dict[str, set[tuple[str, str]]] = {}
        self._unwanted: set[str] = set()
        """Plain runs that a client cancels. A scheduler that forgets this may wait for one until its deadline."""
        self._answered_at: dict[tuple[object, ...], float] = {}
        """When a worker last got an answer to its outcome of a step."""
        self._cancelled: dict[str, float] = {}
        """The time at which each run's cancellation was confirmed and fenced. A scheduler's restart clears it."""
        self.secured: dict[str, set[tuple[str, str]]] = {}
        """For each run, the updates that existed once its writes were on two nodes. Both may still crash later.

        A successful compare-and-swap is added at once, since all members have it.
        """
        self._securing: dict[Any, str] = {}
        """The run for each pending request whose reply confirms that the run's writes are on two nodes, by token."""
        self.endings: dict[str, list[str]] = {}
        """For each run, the decisions (callback or errback) that its attempts have acted on."""
        self.made_again: set[tuple[str, int]] = set()
        """The (run, call number) of each lost write that was repeated, and so took effect after later calls."""
        self.started: dict[str, tuple[str, ...]] = {}
        self.executed: dict[tuple[str, int, str], list[tuple[float, float]]] = {}
        """For each (run, call number, result), the time intervals in which the storage executed that call."""
        self.pausing = plan.crash < NEVER or plan.pause < NEVER
        self._asks: dict[Any, Callable[[Reply], None]] = {}
        self._asked = 0
        self._logs: dict[tuple[str, Epoch], list[Done]] = {}
        self._finished: dict[str, list[tuple[Epoch, list[Done]]]] = {}

    # --- the course of it -----------------------------------------------------------------------

    def prepare(self) -> None:
        """Write the records that operators use."""

        def written(reply: Reply) -> None:
            self._unwritten -= 1

        initial = self.initial if self._count else {}
        self._unwritten = len(initial)
        for key, value in initial.items():
            group = self.group_of(key)
            self.storage(group, lambda k=key, v=value: Write(k, v, concern="all"), written)  # type: ignore[misc]

    @property
    def _count(self) -> int:
        return self.plan.runs if self.plan.allows_runs else 0

    @property
    def prepared(self) -> bool:
        return not self._unwritten

    def begin(self) -> None:
        """Start the schedulers, and schedule the runs, the interfering writes and the process faults."""
        for scheduler in self.schedulers.values():
            scheduler.start()
        for number in range(self._count):
            self.cluster.at(self.rng.uniform(0, self.plan.faults * 0.8), lambda n=number: self._start(n))  # type: ignore[misc]
        for _ in range(2 * self._count):
            self.cluster.at(self.rng.uniform(0, self.plan.faults), self._meddle)
        self.cluster.at(0.25, self._tick)
        if self.pausing:
            self.cluster.at(self.rng.expovariate(1.5), self._strike)

    def break_links(self, rng: Random) -> None:
        """Schedule the permanent failure of some links of schedulers and workers."""
        self.links.begin([each.name for each in self.schedulers.values()], list(self.workers), rng)

    def settle(self) -> None:
        """Stop injecting faults, and restart or resume every worker and scheduler."""
        self.calm = True
        for process in (*self.workers.values(), *self.schedulers.values()):
            if not process.alive:
                self._restart(process)
            if process.paused:
                process.resume()

    @property
    def answered(self) -> bool:
        return not self.unfinished()

    def end(self) -> None:
        """A hook to stop background activity that would keep the storage from becoming idle."""

    def unfinished(self) -> list[str]:
        """Return the runs that have not ended."""
        tables = (scheduler.table for scheduler in self.schedulers.values())
        plain = [run.id for table in tables for run in table.newest_first() if run.phase in ("queued", "running")]
        return plain + ["a client's request"] * self.unanswered

    def program(self, request: Execute) -> Generator[tuple[str, ...], Any, str]:
        """Return the generator that simulates one attempt at the request's step, by yielding its storage calls."""
        return (PROGRAMS | ATOMIC | LIVE)[request.assignment.operator](request.meta.run, request.previous_output)

    def thinking_time(self) -> float:
        """Return the seconds that an operator spends before a storage call."""
        return 0.0

    def _start(self, number: int, programs: Sequence[str] = tuple(PROGRAMS)) -> None:
        """Submit a plain run of a random chain of operators, and occasionally cancel it."""
        names = tuple(self.rng.choice(programs) for _ in range(self.rng.randint(1, 3)))
        if "looks" in names:
            names = (*(name for name in names if name != "acts"), "acts")
        request = Run("in", names, id=f"p{number}", retry=self.rng.random() < 0.5)
        self.started[run := computed(f"p{number}", "in", names, "")] = names

        def started(reply: Ok) -> None:
            if self.rng.random() < 0.15:
                self._unwanted.add(run)
                self._submit(Cancel(run), delay=self.rng.expovariate(50))

        self._submit(request, started)

    def _submit(self, request: Request, then: Callable[[Ok], None] = lambda reply: None, delay: float = 0.0) -> None:
        """Send a client's request to every scheduler that is not a standby, and repeat it until one answers.

        An error in `NO_ANSWER` does not count as an answer, nor does any error in reply to a `Run`. After other errors,
        `then` gets an empty `Ok`.
        """
        waiting = True
        self.unanswered += 1

        def answered(reply: Reply) -> None:
            nonlocal waiting
            if isinstance(reply, Error) and (reply.code in NO_ANSWER or isinstance(request, Run)):
                return  # a run waits for its queue to be created
            if waiting and (self.calm or self.rng.random() > 0.1):  # else the reply is lost
                waiting = False
                self.unanswered -= 1
                self.cluster.say(f"{request} is answered {reply.words}")
                then(reply if isinstance(reply, Ok) else Ok())

        def arrive(scheduler: Scheduler, request: Request) -> None:
            if not (scheduler.machine.election.standby or scheduler.has_refused):
                self.deliver(scheduler, request, answered)

        def send(request: Request) -> None:
            if waiting:
                for scheduler in self.schedulers.values():
                    scheduler.do(scheduler.life, partial(arrive, scheduler, request))
                plain = isinstance(request, Run) and not request.durable
                self.cluster.at(LOST_MESSAGE_TIMEOUT, partial(send, replace(request, retry=True) if plain else request))

        self.cluster.at(delay, partial(send, request))

    def deliver(self, scheduler: Scheduler, request: Request, then: Callable[[Reply], None]) -> None:
        """Give a scheduler a client's request, and pass its reply on."""

        def answered(reply: Reply) -> None:
            self.refusals.on_reply(scheduler.url, request, reply)
            then(reply)

        self.refusals.on_request(scheduler.url, request)
        is_new = isinstance(request, Run) and not scheduler.machine.known(request)
        reply = _reply(lambda: scheduler.answer(self._apply(scheduler, request)))
        if is_new and isinstance(request, Run) and scheduler.machine.known(request):
            self.refusals.on_started(scheduler.url, request.id or "")
        reply(answered) if callable(reply) else answered(reply)

    def _apply(self, scheduler: Scheduler, request: Request) -> Answer:
        machine = scheduler.machine
        if machine.election.active:
            machine.election.ledger()
        if isinstance(request, Run):
            return machine.submit(request, sender=len(request.input) % 3)
        if isinstance(request, GetResults):
            return machine.results.get(request)
        if isinstance(request, PutResult):
            return machine.results.put(request)
        if isinstance(request, DeleteRuns):
            return EndedRuns(machine).delete(request)
        if isinstance(request, ListRuns):
            return Ok((), scheduler.table.listing(request, scheduler.table.cursor(request.from_)))
        if isinstance(request, Cancel | Tree | AboutLiveRun) and (run := scheduler.table.shown(request.run)):
            return machine.on_request(run, request, request.deadline)
        if isinstance(request, Signal) and machine.election.active and not scheduler.table.shown(request.run):
            return _missing(scheduler, request.run)
        if isinstance(request, Tree | AboutLiveRun):
            return _missing(scheduler, request.run)
        return machine.requests.change(request) if machine.election.active else Ok()

    def _meddle(self) -> None:
        """Overwrite a random record that the operators use, as a concurrent client would."""
        key = self.rng.choice(["a", "b", "c", "d", "missing"])
        value = f"other.{self.rng.random():.6f}"
        if not self.calm:
            self.storage(self.group_of(key), lambda: Write(key, value), lambda reply: None)

    def _new_state(self, worker: Process) -> WorkerState:
        return WorkerState(worker.name, worker.incarnation, lambda: self.cluster.now, Outcomes(), deltas=Deltas(long=1))

    def _new_schedulers(self) -> Sequence[Scheduler]:
        return [Scheduler("sc", self)]

    # --- processes die --------------------------------------------------------------------------

    def _victim(self) -> Process:
        return self.rng.choice([*(self.schedulers if self.rng.random() < 0.2 else self.workers).values()])

    def _strike(self) -> None:
        """Kill or pause a worker, or the scheduler."""
        if self.calm:
            return
        process = self._victim()
        if process.alive and not (process.paused or self.staged):
            if self.rng.random() < 0.5 and not self.plan.starved:
                seconds = self.rng.choice([0.1, 0.5, 2.0, 5.0])
                for each in self.workers.values() if self.rng.random() < 0.1 else [process]:
                    self._pause(each, seconds)
            else:
                self._kill(process)
        self.cluster.at(self.rng.expovariate(1.5), self._strike)

    def _pause(self, process: Process, seconds: float) -> None:
        if process.alive and not process.paused:
            self.cluster.say(f"{process.name} PAUSES")
            process.paused, process.paused_at = True, self.cluster.now
            self.cluster.at(seconds, lambda: self._resume(process))

    def _resume(self, process: Process) -> None:
        if process.paused and not self.slowness.is_away:
            self.cluster.say(f"{process.name} GOES ON")
            process.resume()

    def _kill(self, process: Process, dead_for: Sequence[float] = (0.05, 0.5, 2.0)) -> None:
        self.cluster.say(f"{process.name} DIES")
        process.alive = process.paused = False
        process.backlog.clear()
        for scheduler in self.schedulers.values() if process.name in self.workers else ():
            scheduler.on_worker_death(process.name)
        self.cluster.at(self.rng.choice(dead_for), lambda: self._restart(process))

    def _restart(self, process: Process) -> None:
        if process.alive:
            return
        process.life += 1
        process.alive = True
        self.cluster.say(f"{process.name} STARTS as {process.incarnation}")
        if isinstance(process, Scheduler):
            self._cancelled.clear()
            process.start()
        else:
            self.states[process.name] = self._new_state(process)

    # --- the scheduler --------------------------------------------------------------------------

    def _tick(self) -> None:
        for scheduler in self.schedulers.values():
            scheduler.do(scheduler.life, scheduler.tick)
        self.cluster.at(0.25, self._tick)

    def ask(
        self,
        source: Process,
        target: Process,
        arrive: Callable[[], Reply | Later],
        then: Callable[[Reply | DidaError], None],
        timeout: float = 2 * LOST_MESSAGE_TIMEOUT,
    ) -> None:
        """Simulate a request between two processes, which may be delayed or lost.

        `arrive` computes the reply at the target. `then` gets the reply, or a DidaError if none came.
        """
        life, there, at, done = source.life, target.life, self.cluster.at, False

        def answer(reply: Reply | DidaError) -> None:
            nonlocal done
            if not done:
                done = True
                then(reply)

        def back(seconds: float, reply: Reply | DidaError) -> None:
            at(seconds, lambda: source.do(life, lambda: answer(reply)))

        def replied(reply: Reply) -> None:
            if fate >= 0.06 and not self.links.loses_reply(*link):  # else the reply gets lost
                back(0.001, reply)

        def took(take: Callable[[Reply], None] = replied) -> None:
            reply(take) if callable(reply := _reply(arrive)) else take(reply)

        def read() -> None:
            """Handle the request, unless its sender's death was noticed long ago: TCP delivers nothing that late."""
            noticed = target.broken_at.get(source.name, -1.0) if isinstance(target, Scheduler) else -1.0
            has_died = not source.alive or source.life != life
            if not (has_died and sent <= noticed < self.cluster.now - IN_FLIGHT_AFTER_DEATH_SECONDS):
                took()

        sent, link = self.cluster.now, (source.name, target.name)
        fate = self.rng.random() if not (self.calm or self.plan.starved) else 1.0
        if source is target:
            took(then)
        elif not target.alive or self.links.refuses(*link):
            back(0.002, Unreachable())
        elif fate < 0.03 or link in self.cut or self.links.loses_request(*link):  # the request gets lost
            back(LOST_MESSAGE_TIMEOUT, DidaError(errors.TIMED_OUT))
        else:
            at(self.slowness.delay(source, target, 0.001 + self.rng.random() * 0.003), lambda: target.do(there, read))
            back(timeout, DidaError(errors.TIMED_OUT))

    def report(
        self, worker: Process, report: Report, log: Sequence[Done] = (), then: Callable[[], None] = lambda: None
    ) -> None:
        """Send a worker's report to its scheduler, and repeat it until it is answered or the worker dies.

        A scheduler that does not know the run first takes it over from the report. A worker repeats its reports in
        order, so an `adopt` never follows the answer to that step's outcome.
        """
        life, since = worker.life, self.cluster.now
        step = worker.name, life, report.request.meta.run, report.request.epoch, report.request.assignment.position

        def arrive(scheduler: Scheduler) -> Reply | Later:
            ago, run = self.cluster.now - since, scheduler.table.get(report.request.meta.run)
            if (run is None or run.unassigned) and not isinstance(report.message, Adopt):
                scheduler.on_report(adoption(report.message, report.request, ago))
            return scheduler.on_report(aged(report.message, ago), log)

        def answered(reply: Reply | DidaError) -> None:
            if isinstance(reply, DidaError) or (isinstance(reply, Error) and reply.code in NO_ANSWER):
                self.cluster.at(RESEND_PAUSE_SECONDS, lambda: worker.do(life, send))
                return
            if isinstance(report.message, (Ended, Failed)):
                self._answered_at[step] = self.cluster.now
            then()

        def send() -> None:
            if isinstance(report.message, Adopt) and self._answered_at.get(step, -1.0) > since:
                then()
                return
            scheduler = self.scheduler_of(worker, report.request)
            self.ask(worker, scheduler, partial(arrive, scheduler), answered)

        self.slowness.on_report(worker, report)
        may_cut = self.pausing and not (self.calm or self.staged or self._withheld or self.plan.starved)
        if isinstance(report.message, Ended) and may_cut:
            self._withhold(worker, report.message.run, report.request.assignment.operator)
        self.followers.keep(worker, report, log)
        send()

    def _withhold(self, worker: Process, run: str, operator: str) -> None:
        """Occasionally cut a worker off from all schedulers, just before it reports a run's outcome.

        The aim is to make another worker execute the same step again.
        """
        if self.rng.random() < (0.7 if operator == "tail" else 0.02):  # that one may do more the second time
            self.cluster.say(f"{worker.name} IS CUT OFF with the outcome of {run}")
            pairs = {
                pair for it in self.schedulers.values() for pair in ((it.name, worker.name), (worker.name, it.name))
            }
            self.cut |= pairs
            self._withheld[run] = pairs
            for scheduler in self.schedulers.values():
                scheduler.broken_at[worker.name] = self.cluster.now
            self.cluster.at(2.0, partial(self._release, run))

    def _release(self, run: str) -> None:
        self.cut -= self._withheld.pop(run, set())

    def scheduler_of(self, worker: Process, request: Execute) -> Scheduler:
        """Return the scheduler to which a worker reports on that step."""
        return self.schedulers[self.states[worker.name].leader.scheduler_of(request)]

    def take(self, scheduler: Scheduler, run: ExecutionRecord, log: list[Done]) -> None:
        """Record the outcome of a run that a scheduler has accepted, and check it against any earlier one."""
        text = run.steps[-1].output if run.state == DONE else run.reason
        self.cluster.say(f"{run.id} {run.state.upper()} {text}")
        is_leading = scheduler.machine.election.state.certain
        life = scheduler.life
        told = Told(
            run.state,
            text,
            log,
            self.updates_of(run.id),
            scheduler.name,
            is_leading,
            lambda: not scheduler.alive or scheduler.life != life,
        )
        first = self.told.setdefault(run.id, told)
        # A plain run's outcome is not replicated, so a replaced leader and its successor may each take one.
        # The replaced one may even lead again by then, if its successor has ended and taken the outcome with it.
        is_split = first.by != told.by and (first.was_leading != told.was_leading or first.is_gone())
        if first.state == DONE == run.state and first.output != text and not is_split:
            self.wrong.append(f"{run.id} has two outputs: {first.output!r} and {text!r}")
        if first.state == DONE and STUCK in text and run.id not in self._unwanted:
            self.wrong.append(f"{run.id} was done, and another scheduler has waited for it in vain")
        if run.cancelled and not text.endswith(UNKNOWN_WRITE_SUFFIX):
            self._cancelled[run.id] = self.cluster.now

    def on_update(self, worker: Process, run: str, call: int, asked: float) -> None:
        """Report a violation if a run's update was requested, at the time `asked`, after its confirmed cancellation.

        If a cut-off worker still holds an outcome of that run, also reconnect the worker, and kill the schedulers that
        know the run. This happens only while faults are active.
        """
        if asked > self._cancelled.get(run, float("inf")):
            self.wrong.append(f"{run} has made an update after its cancellation was acknowledged")
        if run in self._withheld and not self.calm:  # the outcome is now wrong: let a new scheduler hear of it
            self._release(run)
            for scheduler in [each for each in self.schedulers.values() if each.alive and run in each.table]:
                self._kill(scheduler, [0.05])

    def new_table(self) -> Table:
        """Return the table into which a new leader loads the ledger, in plans with a `record_size`."""
        return Table({})

    def on_ledger(self, request: Request, reply: Reply | None) -> None:
        """A hook called when a scheduler sends a ledger request (`reply` is None), and again with the reply."""

    def updates_of(self, run: str) -> list[tuple[str, str]]:
        """Return the updates of a run that members of the newest views have, as key and version."""
        found = set()
        for cluster in self.clusters:
            view = cluster.newest_view()
            for node in cluster.nodes.values():
                member = view is not None and view.member(node.incarnation) is not None
                for each in node.replica.state.executed.updates_of(run, 0) if node.replica and member else ():
                    if each.journal.verb != "n":
                        found.add((each.key, str(each.version)))
        return sorted(found)

    def forget(self, run: str) -> None:
        """Tell the storage to forget a finished run's journal, as a scheduler does. The request may get lost."""
        for cluster in self.clusters:
            for url in cluster.nodes:
                cluster.at(0.25, partial(cluster.ask, url, Forget((run,)), ("run", 0)))

    def group_of(self, key: str) -> int:
        """Return the group that holds a key."""
        return self.cluster.groups.of_key(key)

    def store_of(self, key: str) -> Store:
        """Return the store of a running replica in the key's group."""
        nodes = self.clusters[self.group_of(key)].nodes.values()
        return next(node.replica.state.store for node in nodes if node.replica is not None)

    def fence(
        self,
        request: Fence,
        then: Callable[[Error | list[Fenced]], None],
        ask: Callable[[int, Callable[[], Request], Callable[[Reply], None]], None],
        found: tuple[Fenced, ...] = (),
    ) -> None:
        """Fence a run in each group in sequence, and call `then` with their replies or the first error.

        `ask(group, request, then)` sends one request.
        """

        def fenced(reply: Reply) -> None:
            if isinstance(reply, Error):
                then(reply)
                return
            known = (*found, grammar.structure(reply.object, Fenced))
            if len(known) == len(self.clusters):
                then(list(known))
            else:
                self.fence(request, then, ask, known)

        ask(len(found), lambda: request, fenced)

    # --- workers --------------------------------------------------------------------------------

    def receive(self, worker: Process, request: Execute) -> Reply:
        """Answer `execute` as a worker does."""
        meta = replace(request.meta, versions=dict(request.meta.versions), after=dict(request.meta.after))
        reply, todo = self.states[worker.name].on_execute(replace(request, meta=meta))
        if isinstance(todo, Execute):
            self.on_begin(worker, todo)
            self._execute(self, worker, todo)
        elif todo is not None:
            self.report(worker, todo)
        return reply

    def on_begin(self, worker: Process, request: Execute) -> None:
        """Note that a worker begins to execute a step."""

    def answer_turn(self, worker: Process, turn: Turn, then: Callable[[dict[str, Any] | None], None]) -> None:
        """Run a flow's turn as a worker does, and call `then` with the fields of its reply.

        `then` gets None if the turn continues a flow that the worker no longer has in memory.
        """
        then(self.followers.take(worker, turn))

    # --- the storage ----------------------------------------------------------------------------

    def storage(
        self,
        group: int,
        request: Callable[[], Request],
        then: Callable[[Reply], None],
        codes: tuple[str, ...] = (),
        uncertain: bool = False,
        began: float | None = None,
        alive: Callable[[], bool] = lambda: True,
        avoid: int = 0,
        secures: str = "",
        source: str = "",
    ) -> None:
        """Send a request to a storage group with retries, and pass the final reply to `then`.

        The retries end on a reply that is not an error, or on an error whose code is in `codes`. If `codes` is given
        and faults are active, they also end with an error `STORAGE_CALL_TIMEOUT` seconds after `began`, which defaults
        to now. No further attempt is made once `alive()` is false.

        `source` names the process that asks. If `secures` names a run, the reply confirms that two nodes have this
        run's writes.
        """
        if not alive():
            return
        began = self.cluster.now if began is None else began
        if self.cluster.now - began > STORAGE_CALL_TIMEOUT and not self.calm and codes:
            then(Error(errors.UNKNOWN_OUTCOME if uncertain else errors.UNAVAILABLE))
            return
        self._asked += 1
        token = ("run", self._asked)
        message = replace(request(), deadline=STORAGE_ATTEMPT_TIMEOUT)
        if uncertain and isinstance(message, Write | UpdateIf) and message.id is not None:
            message = replace(message, retry=True)

        def again(unsure: bool) -> None:
            if self._asks.pop(token, None) is not None:
                self.cluster.at(
                    RESEND_PAUSE_SECONDS,
                    lambda: self.storage(
                        group, request, then, codes, uncertain or unsure, began, alive, avoid, secures, source
                    ),
                )

        def replied(reply: Reply) -> None:
            if isinstance(reply, Error) and reply.code not in codes:
                again(reply.code not in (errors.UNAVAILABLE, errors.NO_SUCH_RECORD))
            elif self._asks.pop(token, None) is not None:
                then(reply)

        self._asks[token] = replied
        if secures:
            self._securing[token] = secures
        cluster = self.clusters[group]
        nodes = [node for node in cluster.nodes.values() if node.number != avoid]
        url = self._choose(self.links.reached(source, nodes) or nodes).url
        if self.slowness.reaches_storage(is_step_execution(secures)):
            self.cluster.at(0.001, lambda: cluster.ask(url, message, token))
        self.cluster.at(STORAGE_ATTEMPT_TIMEOUT + 0.3, lambda: again(True))

    def _choose(self, nodes: list[Node]) -> Node:
        return self.rng.choice(nodes)

    def on_reply(self, token: Any, reply: Reply, node: Node) -> None:
        """Deliver a storage node's reply to its requester after a delay, or occasionally lose it."""
        take = self._asks.get(token)
        if token in self._securing:
            run = self._securing.pop(token)
            self.secured.setdefault(run, set()).update(self.updates_of(run))
        if take is not None:
            delay = 0.001 + self.rng.random() * 0.002 + node.lag
            if not self.calm and self.rng.random() < self.plan.stray:
                return  # it gets lost
            self.cluster.at(delay, lambda: take(reply))

    # --- the verdict ----------------------------------------------------------------------------

    def judge(self) -> list[str]:
        """Check the outcomes of all runs, and return a message for each violation.

        Some reasons for a failure are violations, such as a stuck step. The stored updates of a successful run must be
        those of the execution whose outcome was accepted.
        """
        wrong = []
        for run, told in self.told.items():
            if told.state != DONE:
                # an update does not outlive what its run has read before it, unless in another group
                discarded = "discarded" in told.output and self.plan.max_versions > 1000 and len(self.clusters) == 1
                stuck = (STUCK in told.output and run not in self._unwanted) or "did not get the request" in told.output
                stuck |= told.output.endswith(f"the {MAX_REWINDS + 1}th time")  # far more often than nodes crash
                if stuck or discarded or ("deterministic" in told.output and CHANCE not in self.started[run]):
                    wrong.append(f"{run} {' '.join(self.started[run])} failed: {told.output}")
                continue
            made = sorted((d.key, str(d.version)) for d in told.log if d.verb in "wc" and d.value is None)
            later = self.stored(run, made)
            there = sorted({*told.there, *(self.secured.get(run, set()) & set(made))})
            for again in self._made_again(run, told, {*there, *later} - set(made)):
                there, later = [each for each in there if each != again], [each for each in later if each != again]
            if made != there or later:
                wrong.append(
                    f"{run} {' '.join(self.started[run])} has made {made}, there was {told.there}, then {later}"
                )
            elif (problem := self._wrong_order_message(run, told.log)) or (
                problem := self._wrong_value_message(run, told.log)
            ):
                wrong.append(f"{run} {' '.join(self.started[run])}: {problem}")
        sold = sum(
            told.output.startswith("sold ") and told.output != "sold out"
            for run, told in self.told.items()
            if told.state == DONE and self.started[run] == ("stock",)
        )
        if sold > int(INITIAL["stock"]):
            wrong.append(f"{sold} items sold of {INITIAL['stock']}")
        return wrong

    def _made_again(self, run: str, told: Told, others: set[tuple[str, str]]) -> list[tuple[str, str]]:
        """Return the updates in `others` that only repeat a lost write of this run.

        A plain write is lost if both nodes that have it crash. Another execution then repeats the write under a new
        version, but the accepted outcome still names the old version. The write has taken effect only once.

        So each lost write accounts for one update of the same key. The value must match too, unless it has been
        evicted.
        """
        found: list[tuple[str, str]] = []
        for done in told.log:
            if done.verb != "w" or done.value is not None or not others:
                continue
            store, first = self.store_of(done.key), (done.key, str(done.version))
            values = {str(entry.version): entry.value for entry in store.versions(done.key)}
            may_be_pushed_out = first in told.there and len(values) >= store.max_versions
            if values.get(first[1]) == done.asked or may_be_pushed_out or first not in self.secured.get(run, ()):
                continue
            alike = (it for it in sorted(others) if it[0] == done.key and values.get(it[1], done.asked) == done.asked)
            found += [it for it in alike if it not in found][:1]
        return found

    def _wrong_value_message(self, run: str, log: list[Done]) -> str:
        """Return a message if an update stored a different value than the execution requested, or else ""."""
        for done in log:
            entry = self.store_of(done.key).find(done.key, done.version) if done.version is not None else None
            # another life of a replica may give the version of an update that was lost again
            mine = entry is not None and entry.id is not None and entry.id.startswith(f"{run}:")
            if done.verb != "r" and done.value is None and entry is not None and mine and entry.value != done.asked:
                return f"call {done.number} wrote {entry.value} to {done.key}, and asked for {done.asked}"
        return ""

    def stored(self, run: str, made: list[tuple[str, str]]) -> list[tuple[str, str]]:
        """Return the (key, version) of each update by the run that is in the store but not in `made`.

        Only the keys in `INITIAL` are searched.
        """
        entries = [(key, e) for key in INITIAL for e in self.store_of(key).versions(key)]
        mine = [(key, e) for key, e in entries if e.id is not None and e.id.startswith(f"{run}:")]
        return [(key, str(e.version)) for key, e in mine if (key, str(e.version)) not in made]

    def _wrong_order_message(self, run: str, log: list[Done]) -> str:
        """Return a message if the storage cannot have executed the logged calls in their order, or else ""."""
        at = 0.0
        for done in log:
            known = self.executed.get((run, done.number, result_of(done)), [])
            if done.free or (run, done.number) in self.made_again or (not known and done.value is None):
                continue  # nobody received the reply to the update
            times = [max(at, begun) for begun, ended in known if ended >= at]
            if not times:
                what = f"call {done.number} {done.verb} {done.key} {result_of(done)}"
                return f"{what} was at {known}, and the one before it at {at}"
            at = min(times)
        return ""


def _missing(scheduler: Scheduler, run: str) -> Work[Ok]:
    yield from scheduler.machine.election.confirm_lead()
    raise NoSuchRun(run)
