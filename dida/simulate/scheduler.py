"""A simulated scheduler: drives the real table of runs (`dida.chains.runs`) in virtual time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from dida import errors
from dida.chains.journal import borne_out
from dida.chains.messages import Ended, Execute, Failed
from dida.chains.reported import on_outcome, on_report
from dida.chains.run_record import RunRecord
from dida.chains.runs import Runs
from dida.chains.scheduling import LeastActive
from dida.errors import DidaError, Unreachable
from dida.simulate.network import Cluster
from dida.simulate.operators import Done
from dida.simulate.process import Process
from dida.wire import grammar
from dida.wire.messages import Epoch, Error, Fence, Fenced, Ok, Reply, Request
from dida.wire.runs import GOING_ON

RUN_DEADLINE = 60.0


class World(Protocol):
    """What a scheduler uses of `dida.simulate.runs`."""

    cluster: Cluster
    workers: dict[str, Process]
    cut: set[tuple[str, str]]

    def ask(self, source: Process, target: Process, arrive: Callable[[], Reply], then: Callable[..., None]) -> None: ...
    def storage(
        self, shard: int, request: Callable[[], Request], then: Callable[..., None], codes: tuple[str, ...]
    ) -> None: ...
    def fence(self, request: Fence, then: Callable[..., None], ask: Callable[..., None]) -> None: ...
    def receive(self, worker: Process, request: Execute) -> Reply: ...
    def adopt(self, worker: Process, url: str) -> None: ...
    def take(self, run: RunRecord | None, log: list[Done]) -> None: ...


class Scheduler(Process):
    """One scheduler, through all its lives."""

    final: tuple[str, ...] = (errors.SUPERSEDED, errors.SESSION_EXPIRED)
    """The storage's errors after which a request is not sent again."""

    def __init__(self, name: str, world: World) -> None:
        super().__init__(name)
        self.url = f"{name}:1"
        self.world = world
        self._reset()

    def _reset(self) -> None:
        self.lost_at: dict[str, float] = {}
        self.table = Runs(LeastActive(), self.incarnation, deadline=RUN_DEADLINE)
        for id in self.world.workers:
            self.table.policy.on_worker(id)

    @property
    def certain(self) -> bool:
        """False while another scheduler may have taken over its runs."""
        return True

    def now(self) -> float:
        return self.world.cluster.now

    def places(self) -> dict[str, tuple[str, int]]:
        """Return the workers that it can reach."""
        workers = self.world.workers.items()
        return {id: (id, 1) for id, worker in workers if worker.alive and (self.name, id) not in self.world.cut}

    def start(self) -> None:
        """Begin a new life, and have the workers report their steps."""
        self._reset()
        self.table.began = self.now()
        for worker in self.world.workers.values():
            worker.do(worker.life, partial(self.world.adopt, worker, self.url))

    def tick(self) -> None:
        """Look for runs that are late, lost or unsent."""
        now, table, places = self.now(), self.table, self.places()
        for run in table.tick(now):
            self.take(run, [])
        for run in table.lost(self.lost_at, places, now):
            self.take(table.on_lost(run, places, now), [])
        table.doubtful(self.lost_at, now)
        for run in table.unsent if self.certain else ():
            self.dispatch(run)

    def lacks(self, run: str) -> bool:
        """Return True if it must adopt a run before it can take a report on it."""
        return run not in self.table or self.table[run].waits

    def take(self, run: RunRecord | None, log: list[Done]) -> None:
        """Pass on the outcome of a run, with the calls of its execution."""
        self.world.take(run, log)

    def ask_storage(self, shard: int, request: Callable[[], Request], then: Callable[[Reply], None]) -> None:
        life = self.life
        self.world.storage(shard, request, lambda reply: self.do(life, lambda: then(reply)), self.final)

    def dispatch(self, run: RunRecord) -> None:
        """Send the current step of a run to its worker."""
        step, table = run.current, self.table
        if step is None or run.state != GOING_ON:
            return
        request = table.request(run, self.url, (), 0, self.now())
        run.unsent = ""

        def refused(sure: bool) -> None:
            if run.state != GOING_ON or run.epoch != request.epoch or run.current is not step:
                return
            run.unsent = "it did not take it"
            if self.places():
                table.on_reassign(
                    run.id, step.position, (step.worker,), self.places(), self.now(), run.round, sure=sure
                )
            elif not sure:
                table.anew(run)

        def answered(reply: Reply | DidaError) -> None:
            if isinstance(reply, Ok):
                run.progress = max(run.progress, self.now())
            else:
                refused(isinstance(reply, Error | Unreachable))

        worker = self.world.workers[step.worker]
        self.world.ask(self, worker, lambda: self.world.receive(worker, request), answered)

    def answer(self, message: Request, log: Sequence[Done] = ()) -> Reply:
        """Answer a worker as a scheduler does. `log`: the calls of the execution whose outcome the message is."""
        if isinstance(message, Ended | Failed):
            self._outcome(message, list(log))
            return Ok()
        return on_report(self.table, message, self.places(), self.now())

    def _outcome(self, request: Ended | Failed, log: list[Done]) -> None:
        """Take an outcome as a scheduler does."""

        def take(epoch: Epoch) -> RunRecord | None:
            return on_outcome(self.table, request, epoch, self.now())

        run = self.table[request.run]
        if run.sealed or run.state != GOING_ON or request.epoch < run.epoch:
            self.take(take(request.epoch), log)
            return
        epoch, table = self.table.seal(run), self.table

        def known(found: Error | list[Fenced]) -> None:
            if run.sealed or run.state != GOING_ON or request.epoch < run.epoch:
                return
            if isinstance(found, Error):
                if found.code == errors.SUPERSEDED:
                    table.on_superseded(run.id, grammar.epoch_in(found.object), self.now())
                elif found.code != errors.SESSION_EXPIRED and run.id in table and table[run.id] is run:
                    self._outcome(request, log)  # a scheduler keeps trying until the run's deadline
                return
            good = borne_out(request.mark, found)
            table.on_sealed(run, epoch, self.now(), good)
            if good:
                self.take(take(epoch), log)

        self.world.fence(Fence(run.id, epoch=epoch), known, self.ask_storage)
