"""What the tests of workflows share."""

import dida
from dida.functions.flows.sessions import Sessions
from dida.protocols.wire.durable import Signal
from dida.scheduler.executions import endings
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.scheduling import LeastActive
from dida.scheduler.ledger.leading.step_executions import StepExecutions
from dida.scheduler.ledger.leading.views import Views
from dida.scheduler.ledger.store.effects import Launch
from tools.harness.ledgers import StoredLedger
from tools.harness.specs import list_code

ROUNDS = 4


@dida.flow
async def original(flow):
    for _ in range(ROUNDS):
        await flow.call("charge")
        await flow.signal("go")


@dida.flow
async def patched(flow):
    for _ in range(ROUNDS):
        await flow.call("charge")
        if flow.patched("receipt"):
            await flow.call("receipt")
        await flow.signal("go")


class Fleet(StoredLedger):
    """A worker's id is BUILD-NUMBER. Builds whose names begin with `new` have the patch and its operator."""

    def __init__(self, *workers):
        self.workers = {}
        self.sessions = {}
        self.replays = []
        self.calls = []
        self.refusing = set()
        self.executions = Executions(LeastActive(), "test")
        self.catalog = self.executions.catalog
        super().__init__(catalog=self.catalog, workers=lambda: self.workers)
        self.environment.labelled_threads = lambda label: 100 * len(self.workers)
        self.scale(*workers)

    def fail_over(self):
        if self.term:
            self.step_executions.close()
        super().fail_over()
        self.step_executions = StepExecutions(self.ledger, self.executions)

    def scale(self, *workers):
        for id in self.workers:
            self.catalog.offers.forget(id)
        self.workers = dict.fromkeys(workers, ("127.0.0.1", 1))
        for id in workers:
            self.sessions.setdefault(id, Sessions())
            self.executions.policy.on_worker(id)
            operators = ["order", "charge", *["receipt"] * id.startswith("new")]
            list_code(self.catalog, id, operators, flows=["order"], threads=10, build=id.partition("-")[0])

    def start(self, steps=10):
        run = self.submit("", ("order",))
        self.work(steps)
        return run

    def signal(self, run, steps=10):
        self.answer(Signal(run, "go", "1"))
        self.work(steps)

    def shown(self, run):
        return Views(self.ledger, self.executions).get(run).durable

    def work(self, steps=10, all_reported=True):
        for _ in range(steps):
            self.ledger.turns.tick(self.workers)
            if all_reported:
                self.ledger.turns.review_builds()
                assert not any(run.reason for run in self.step_executions.resume(self.workers))
            self.commit()
            for run in [run for run in self.executions.of_jobs.values() if not run.unassigned]:
                self.calls.append((run.chain[0].operator, run.chain[0].worker))
                endings.on_ended(self.executions, run.id, list(run.chain), {}, self.now, epoch=run.epoch)
                self.finish(run.durable_step.run)
            for worker, turn in list(self.ledger.turns.due(self.workers)):
                self.take(worker, turn)

    def commit(self):
        self.advance(1)
        return [self.step_executions.launch(each, self.workers) for each in self.effects if isinstance(each, Launch)]

    def take(self, worker, turn):
        if worker in self.refusing:
            self.ledger.turns.on_lost(turn, died=True)
            return
        replay = self.sessions[worker].take(turn)
        if not turn.number:
            self.replays.append(worker)
            replay = (patched if worker.startswith("new") else original).__dida__.replay(turn.run, turn.input)
        reply = replay.take(turn)
        self.sessions[worker].keep(turn, replay, reply)
        self.ledger.turns.on_reply(turn, reply)
