"""A scheduler's machine over a real replica. The test moves its clock, delays its storage and acts as its workers."""

from itertools import count

from twisted.internet.task import Clock

from dida.base.addresses import Address, NodeAddress
from dida.errors import DidaError
from dida.protocols.wire import grammar
from dida.protocols.wire.chains import CancelStep, Ended, Failed
from dida.protocols.wire.messages import Error, Ok
from dida.protocols.wire.runs import Run
from dida.scheduler.core import effects
from dida.scheduler.core.context import Context, FixedStorage
from dida.scheduler.core.machine import SchedulerMachine
from dida.scheduler.core.tasks import Tasks
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.scheduling import LeastActive
from dida.testing.memory import ADDRESS, MemoryClient, MemoryStorage, driven
from tools.harness.specs import list_code

START = 1_000_000.0


def failure_of(request):
    step = request.assignment
    return Failed(run=request.meta.run, position=0, operator="a", worker=step.worker, reason="no", attempt=step.attempt)


class Workers:
    all_reported = ready = True

    def __init__(self):
        self.reachable = self.there = {"w1": ("w1", 1), "w2": ("w2", 1)}
        self.silent, self.lost_at = set(), {}

    def __len__(self):
        return 2

    def has(self, step):
        return True


class LeadingScheduler:
    """Its workers have the operators `a` and `b`, and the flow `main`."""

    tolerates_bugs = False

    def __init__(self, on_disk=False):
        self.storage, self._on_disk, self._lives = MemoryStorage(), on_disk, count(1)
        self.restart()

    def restart(self):
        """Lose everything but the storage, and lead again."""
        life = next(self._lives)
        self.clock, self.workers = Clock(), Workers()
        self.clock.advance(10 * life)
        self.effects, self.to_storage = [], []
        self.is_delayed = lambda query: False
        self.executions = Executions(LeastActive(), f"life{life}")
        for worker in self.workers.reachable:
            self.executions.policy.on_worker(worker)
            list_code(self.executions.catalog, worker, ["a", "b", "main"], flows=["main"], threads=4)
        self.tasks = Tasks(self._perform)
        me, ids = NodeAddress("sc1", Address("sc1", 1)), (f"life{life}.{number}" for number in count())
        storage = FixedStorage([ADDRESS])
        context = Context(me, self.executions, self.workers, storage, self.tasks, self.now, self.wall, ids.__next__)
        self.machine = SchedulerMachine(context, failover=True, on_disk=self._on_disk)
        presence = {"ledger": [], "membership": "majority"}
        self.machine.election.on_presence(Ok((), presence))
        self.settle()

    def now(self):
        return self.clock.seconds()

    def wall(self):
        return START + self.now()

    @property
    def ledger(self):
        return self.machine.term.ledger

    def _perform(self, effect):
        self.effects.append(effect)
        match effect:
            case effects.AskLedger() | effects.FenceRun():
                self.to_storage.append(effect)
            case effects.AskWorker(worker, CancelStep()):
                self.clock.callLater(0, self.tasks.resume, effect, self.reply_to_cancellation(worker))
            case effects.Wait(_, seconds):
                self.clock.callLater(seconds, self.tasks.resume, effect)
            case effects.Respond(replies, result):
                replies.append(result)
            case effects.Log(_, _, Exception() as bug) if not self.tolerates_bugs:
                raise bug

    def reply_to_cancellation(self, worker):
        return Ok()

    def result_of(self, query):
        """Have the storage execute a query, without telling the machine."""
        if isinstance(query, effects.FenceRun):
            try:
                return driven(MemoryClient(self.storage).fence(query.run, query.epoch, query.seconds))
            except DidaError as problem:
                return problem
        reply = grammar.decode_reply(grammar.encode_reply(self.storage.node.answer(query.request)))[1]
        return DidaError(reply.code, *reply.words, object=reply.object) if isinstance(reply, Error) else reply

    def answer(self, query, result=None):
        """Give the machine the result of a query to the storage, by default the true one."""
        self.to_storage.remove(query)
        self.tasks.resume(query, result or self.result_of(query))

    def settle(self):
        """Let a few batches' time pass, and answer the storage's queries that are not delayed."""
        for _ in range(4):
            while query := next((each for each in self.to_storage if not self.is_delayed(each)), None):
                self.answer(query)
            self.clock.advance(0.005)

    def delay(self, kind=effects.Query):
        """Leave those queries to the storage unanswered, until `release`."""
        self.is_delayed = lambda query: isinstance(query, kind)

    def release(self):
        self.is_delayed = lambda query: False
        self.settle()

    def tick(self, seconds=0.0):
        self.clock.advance(seconds)
        self.settle()
        self.machine.tick()
        self.settle()

    def start(self, answer):
        """Return a list that gets the reply to a request."""
        replies = [answer] if isinstance(answer, Ok) else []
        if not replies:
            self.tasks.start(answer, replies)
        self.settle()
        return replies

    def submit(self, *operators, **options):
        """Return the job of a new durable run."""
        (reply,) = self.start(self.machine.submit(Run("in", operators, durable=True, **options)))
        return self.ledger.jobs.all[reply.words[0]]

    def report(self, message):
        return self.start(self.machine.on_report(message))

    def end(self, request, **fields):
        """Report that a worker has executed a step."""
        chain = request.chain_with(output="out")
        return self.report(Ended(run=request.meta.run, chain=chain, epoch=request.epoch, **fields))

    def performed(self, kind):
        return [each for each in self.effects if isinstance(each, kind)]

    def asked(self, kind):
        """Return the queries with which it has sent that kind of request to a worker or the storage."""
        queries = self.performed(effects.AskWorker | effects.AskLedger)
        return [each for each in queries if isinstance(each.request, kind)]

    def reply(self, query, message=None):
        """Answer a query as its worker, and return its request."""
        self.tasks.resume(query, Ok((), grammar.unstructure(message) if message else {}))
        self.settle()
        return query.request
