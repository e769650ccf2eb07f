"""What the scheduler counts at each worker, against workers that die, join and leave while words are lost."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

import pytest
from attrs import define, field
from msgspec.structs import replace

from dida.base.addresses import Address, NodeAddress
from dida.errors import DidaError, Unavailable, Unreachable
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.messages import Epoch, Ok
from dida.protocols.wire.records import Assignment
from dida.protocols.wire.runs import GOING_ON, Run
from dida.scheduler.core.context import Context, FixedStorage
from dida.scheduler.core.effects import AskWorker, Effect, Log
from dida.scheduler.core.machine import SchedulerMachine
from dida.scheduler.core.tasks import Tasks
from dida.scheduler.executions import adoption, endings, placement, reported
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.scheduling import POLICIES
from dida.worker.core.steps import Steps
from tests.support.examples import examples

pytestmark = pytest.mark.slow


@define(eq=False)
class Worker:
    """A worker without connections: what it has in hand, and what it still has to say."""

    id: str
    steps: Steps = field(factory=Steps)
    hand: list[Execute] = field(factory=list)
    leaving: bool = False
    alive: bool = True
    died: float = 0.0


class World:
    """A scheduler's machine, workers, and words between them that arrive in any order, or die with who says them.

    It is also the machine's `WorkerDirectory`.
    """

    silent = ()

    def __init__(self, seed: int) -> None:
        self.dice = Random(seed)
        self.now = 0.0
        self.executions = Executions(self.dice.choice(list(POLICIES.values()))(), "x", deadline=1e6)
        self.workers: dict[str, Worker] = {}
        self.lost_at: dict[str, float] = {}
        self.words: list[tuple[Worker | None, Callable[[], object]]] = []
        """Who says it, and what happens when it arrives."""
        self.deaths = 0
        self.begun: set[tuple[str, int, Epoch]] = set()
        """Steps that were begun as ones that nobody has begun before: their updates say so to the storage."""
        self.tasks, me = Tasks(self.perform), NodeAddress("sc", Address("sc", 1))
        context = Context(
            me, self.executions, self, FixedStorage(), self.tasks, lambda: self.now, lambda: self.now, str
        )
        self.machine = SchedulerMachine(context)
        for number in range(3):
            self.join(f"w{number}")

    # --- workers --------------------------------------------------------------------------------

    def __len__(self) -> int:
        return len(self.workers)

    def has(self, step: Assignment) -> bool:
        return True

    @property
    def reachable(self) -> dict[str, tuple[str, int]]:
        return {id: (id, 1) for id, worker in self.workers.items() if worker.alive and not worker.leaving}

    @property
    def there(self) -> set[str]:
        return {id for id, worker in self.workers.items() if worker.alive}

    def join(self, id: str) -> None:
        self.workers[id] = Worker(id)
        self.executions.policy.on_worker(id)

    def die(self, worker: Worker, politely: bool = False) -> None:
        self.deaths += not politely
        worker.alive = False
        worker.died = self.now
        self.lost_at[worker.id] = self.now
        self.words = [word for word in self.words if word[0] is not worker or self.dice.random() < 0.4]

    def receive(self, request: Execute) -> bool:
        """Whether the worker of the request's next step has taken it."""
        worker = self.workers[request.assignment.worker]
        if not worker.alive or (worker.leaving and not worker.steps.covers(request)):
            return False
        if worker.steps.begin(request):
            worker.hand.append(request)
            step = (request.meta.run, request.next, request.epoch)
            assert step not in self.begun, f"{step}: begun twice in one epoch"
            self.begun.add(step)
        return True

    def finish(self, worker: Worker, request: Execute) -> None:
        """The operator has returned."""
        worker.hand.remove(request)
        worker.steps.end(request)
        done = request.with_step(worker=worker.id, output="o")
        run, position, round, epoch = done.meta.run, done.next, done.round, done.epoch
        if position + 1 == done.size:
            self.say(worker, lambda: endings.on_ended(self.executions, run, done.chain, {}, self.now, epoch=epoch))
        else:
            told = done.assignment
            following = replace(done, next=position + 1)
            if self.dice.random() < 0.5:
                self.say(
                    worker,
                    lambda: reported.on_completed(
                        self.executions, run, position, self.now, 1.0, told, round, epoch=epoch
                    ),
                )
                self.say(worker, lambda: self.hand_on(worker, following))
            else:
                self.say(worker, lambda: self.choose(worker, following, told))

    def choose(self, worker: Worker, following: Execute, told: Assignment) -> None:
        """The worker has asked who is to execute the next step; it may not get the answer, and keeps to its plan."""
        id, position, round = following.meta.run, told.position, following.round
        new = reported.on_completed(
            self.executions, id, position, self.now, 1.0, told, round, self.reachable, following.epoch
        )
        if self.dice.random() < 0.3:
            planned = following
            self.say(worker, lambda: adoption.adopt(self.executions, planned, self.now))
        elif new is not None:
            following = following.with_step(worker=new.worker, host=new.host, port=new.port)
        self.say(worker, lambda: self.hand_on(worker, following))

    def say(self, worker: Worker | None, word: Callable[[], object]) -> None:
        self.words.append((worker, word))

    def hand_on(self, worker: Worker, request: Execute, told: bool = False) -> None:
        if self.receive(request):
            if told or request.ask:
                self.say(worker, lambda: adoption.adopt(self.executions, request, self.now))
            return
        if not worker.alive:
            return
        try:
            avoid = (request.assignment.worker,)
            run, epoch, sure = request.meta.run, request.epoch, self.dice.random() < 0.5
            new = placement.reassign(
                self.executions, run, request.next, avoid, self.reachable, self.now, request.round, epoch, sure=sure
            )
        except DidaError as problem:
            if problem.code == "unavailable":
                self.say(worker, lambda: self.hand_on(worker, request, told))
            return
        changes = {"worker": new.worker, "host": new.host, "port": new.port, "attempt": new.attempt}
        again = replace(request.with_step(**changes), epoch=self.executions[run].epoch)
        self.say(worker, lambda: self.hand_on(worker, again, told=True))

    # --- the scheduler --------------------------------------------------------------------------

    def perform(self, effect: Effect) -> None:
        """The machine's requests are words, too."""
        match effect:
            case AskWorker(_, Execute() as request):
                self.say(None, lambda: self.tasks.resume(effect, Ok() if self.receive(request) else self.refusal()))
            case Log(_, _, Exception() as bug):
                raise bug

    def refusal(self) -> DidaError:
        """The scheduler cannot always tell that the request was not received."""
        return self.dice.choice([Unreachable, Unavailable])("it is gone")

    def tick(self) -> None:
        self.now += 0.25
        late = [w for w in self.words if w[0] is not None and not w[0].alive and self.now > w[0].died + 4]
        for word in late:
            self.words.remove(word)
            word[1]()
        self.machine.tick()
        for worker in list(self.workers.values()):
            if (
                worker.alive
                and worker.leaving
                and not worker.hand
                and not any(word[0] is worker for word in self.words)
            ):
                self.die(worker, politely=True)

    # --- what happens ---------------------------------------------------------------------------

    def turn(self) -> None:
        """Something happens."""
        what = self.dice.random()
        alive = [worker for worker in self.workers.values() if worker.alive]
        busy = [worker for worker in alive if worker.hand]
        if what < 0.15 and self.reachable:
            self.machine.plain.start(Run("i", ("A",) * self.dice.randint(1, 4)))
        elif what < 0.45 and self.words:
            self.words.pop(self.dice.randrange(len(self.words)))[1]()
        elif what < 0.65 and busy:
            worker = self.dice.choice(busy)
            self.finish(worker, self.dice.choice(worker.hand))
        elif what < 0.70 and alive and self.deaths < 4:
            self.die(self.dice.choice(alive))
        elif what < 0.73 and len(alive) > 1:
            self.dice.choice(alive).leaving = True
        elif what < 0.80 and len(alive) < 5:
            id = f"w{self.dice.randrange(6)}"
            self.join(id if id not in self.there else f"n{len(self.workers)}")
        else:
            self.tick()

    def join_safely(self) -> None:
        if not self.reachable:
            self.join(f"n{len(self.workers)}")

    def settle(self) -> None:
        """All words arrive, and all that is overdue is looked at; operators go on."""
        for _ in range(60):
            self.join_safely()
            while self.words:
                self.words.pop(0)[1]()
            self.tick()
        assert not self.words
        assert not self.executions.to_redispatch


@pytest.mark.parametrize("first", range(0, examples(200), 50))
def test_the_counts_are_the_truth_once_all_is_quiet(first: int) -> None:
    """Through deaths, joins, departures and lost words: what is counted is in hand there; in the end nothing."""
    for seed in range(first, first + 50):
        world = World(seed)
        for _ in range(150):
            world.turn()
        world.settle()
        held: dict[tuple[str, int], set[str]] = {}
        for worker in world.workers.values():
            for request in worker.hand if worker.alive else ():
                if request.epoch < world.executions[request.meta.run].epoch:
                    continue  # an older execution, which counts for nothing
                held.setdefault((request.meta.run, request.next), set()).add(worker.id)
        counts = dict.fromkeys(world.executions.policy.loads, 0)
        for run in world.executions.newest_first():
            for step in run.chain if run.state == GOING_ON else ():
                if step.position not in run.confirmed:
                    counts[step.worker] += 1
                    where = held.get((run.id, step.position))
                    assert where is None or step.worker in where, f"seed {seed}: {run.id} at {step.position}"
            if run.state == GOING_ON:
                assert run.current is not None
                before = max(0, run.current.position - 1)  # which may be executed again, and handed on then
                where = {id for position in (before, run.current.position) for id in held.get((run.id, position), ())}
                assert where, f"seed {seed}: nobody executes {run.id}"
        assert {id: load.active for id, load in world.executions.policy.loads.items()} == counts, f"seed {seed}"
        current = [run.current for run in world.executions.newest_first() if run.state == GOING_ON]
        executing = {id: sum(step is not None and step.worker == id for step in current) for id in counts}
        assert {id: load.executing for id, load in world.executions.policy.loads.items()} == executing, f"seed {seed}"
        while any(worker.hand for worker in world.workers.values() if worker.alive):
            for worker in list(world.workers.values()):
                while worker.alive and worker.hand:
                    world.finish(worker, worker.hand[0])
            world.settle()
        assert not world.executions.going_on, f"seed {seed}"
        assert all(load.active == load.executing == 0 for load in world.executions.policy.loads.values()), (
            f"seed {seed}"
        )
