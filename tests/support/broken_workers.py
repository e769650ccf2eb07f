"""A real scheduler in virtual time, with simulated workers of which one fails every task at once.

`python -m tests.support.broken_workers` prints the whole sweep.
"""

from collections import deque
from itertools import product
from random import Random
from typing import NamedTuple

from msgspec.structs import replace

from dida.protocols.wire import grammar
from dida.protocols.wire.chains import Ended, Execute, Failed, Postponement
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.runs import Continuation, Run
from dida.scheduler.core import effects
from tools.harness.leaders import LeadingScheduler
from tools.harness.specs import add_pool, list_code

PLACES = 4
"""The threads or processes of each worker."""
RETRIES = 3
STEP = 0.01


class Case(NamedTuple):
    """`kind` is threads, pool or celery. `load` is the share of the good workers' places that tasks ask for."""

    kind: str = "threads"
    workers: int = 3
    load: float = float("inf")
    broken: tuple[str, ...] = ("w1",)
    tasks: int = 200
    seconds: tuple[float, ...] = (1.0,)
    """Each task takes about one of these."""
    flaky: float = 0.0
    """The share of attempts that fail on every worker."""
    per_machine: int = 1
    seed: int = 0


class Fleet(LeadingScheduler):
    def __init__(self, case):
        self.case, self.rng = case, Random(case.seed)
        self.attempts = []
        """The time, the run's input and the worker of each attempt."""
        self._queued, self._busy, self._failures = {}, {}, {}
        super().__init__()
        places = {f"w{n + 1}": (f"host{n // case.per_machine}", n) for n in range(case.workers)}
        self.workers.reachable = self.workers.there = places
        for worker in places:
            self._queued[worker], self._busy[worker] = deque(), 0
            self.executions.policy.on_worker(worker)
            list_code(self.executions.catalog, worker, ["a"], threads=PLACES)
            if case.kind != "threads":
                add_pool(self.executions.catalog, worker, PLACES, ["a"])
        self.tick()

    def _perform(self, effect):
        if isinstance(effect, effects.AskWorker) and isinstance(effect.request, Execute):
            self.clock.callLater(0, self._accept, effect)
        else:
            super()._perform(effect)
            self.effects.clear()

    def _accept(self, effect):
        self.tasks.resume(effect, Ok())
        self._queued[effect.worker].append(effect.request)
        self._begin_next(effect.worker)

    def _begin_next(self, worker):
        while self._queued[worker] and self._busy[worker] < PLACES:
            self._busy[worker] += 1
            self._attempt(worker, self._queued[worker].popleft())

    def _attempt(self, worker, request):
        self.attempts.append((self.now(), request.input, worker))
        failures = self._failures.get(request.input, 0)
        rng = Random(f"{self.case.seed} {request.input} {failures}")
        seconds = rng.choice(self.case.seconds) * rng.uniform(0.8, 1.2)
        if worker in self.case.broken:
            self.clock.callLater(0.01, self._fail, worker, request)
        else:
            self.clock.callLater(seconds, self._fail if rng.random() < self.case.flaky else self._end, worker, request)

    def _end(self, worker, request):
        chain = request.chain_with(output="out")
        self._report(worker, Ended(run=request.meta.run, chain=chain, epoch=request.epoch))

    def _fail(self, worker, request):
        failures = self._failures[request.input] = self._failures.get(request.input, 0) + 1
        backoff, postponement = 2.0 ** (failures - 1), None
        if failures == 1 and self.case.kind != "celery":  # a backoff of one second stays in its worker
            self.clock.callLater(backoff, self._attempt, worker, request)
            return
        if failures <= RETRIES:
            postponement = Postponement(backoff, "no", failures, kind="backoff")
            if self.case.kind == "celery":
                retry = grammar.structure({"input": request.input, "is_failure": True}, Continuation)
                postponement = replace(postponement, failures=0, continuation=retry, kind="requested")
        step = request.assignment
        failed = Failed(
            run=request.meta.run, position=0, operator="a", worker=worker, reason="no", attempt=step.attempt
        )
        self._report(worker, replace(failed, epoch=request.epoch, postponement=postponement))

    def _report(self, worker, report):
        self._busy[worker] -= 1
        self._begin_next(worker)
        if not isinstance(answer := self.machine.on_report(report), Ok):
            self.tasks.start(answer, [])

    def send(self, input, **options):
        self.tasks.start(self.machine.submit(Run(input, ("a",), durable=True, **options)), [])

    def run(self, seconds, until=lambda: False):
        for step in range(round(seconds / STEP)):
            while self.to_storage:
                self.answer(self.to_storage[0])
            self.clock.advance(STEP)
            if step % 25 == 0:
                self.machine.tick()
            if until():
                return

    def play(self):
        """Return the number of failed runs, and the seconds until the last has ended."""
        case, time, began = self.case, 0.0, self.now()
        rate = case.load * PLACES * (case.workers - len(case.broken)) * len(case.seconds) / sum(case.seconds)
        for number in range(case.tasks):
            self.clock.callLater(time, self.send, str(number))
            time += self.rng.expovariate(rate)
        self.run(10_000, lambda: self.executions.done + self.executions.failed == case.tasks)
        assert self.executions.done + self.executions.failed == case.tasks
        return self.executions.failed, self.now() - began


def main():
    for kind, load in product(("threads", "pool", "celery"), (0.5, float("inf"))):
        failed = [Fleet(Case(kind, workers, load)).play()[0] for workers in (2, 3, 10)]
        slow = Fleet(Case(kind, 2, load, tasks=60, seconds=(1, 24))).play()[0]
        print(f"{kind:8} load {load:<4} failed of 200: {failed}; of 60 with long tasks: {slow}")  # noqa: T201
    for kind, workers, seconds in product(("threads", "pool", "celery"), (2, 10), ((1.0,), (1, 1, 1, 24))):
        cases = [Case(kind, workers, broken=(), tasks=600, seconds=seconds, flaky=0.1, seed=seed) for seed in range(3)]
        total = sum(Fleet(case).play()[1] for case in cases)
        print(f"{kind:8} {workers:2} healthy workers, tasks of {seconds}: {total / 3:.1f} s")  # noqa: T201


if __name__ == "__main__":
    main()
