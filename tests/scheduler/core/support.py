"""What the tests of the scheduler's core share."""

from msgspec.structs import replace

from dida.protocols.wire.chains import BORROWERS, HOPELESS, Adopt, Execute, Holding, RunWait
from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.flows import AtomicStep, AtomicSteps, Command, Event, Turn, Turned
from tests.support.statuses import filled_by
from tools.harness.leaders import START, LeadingScheduler
from tools.harness.specs import offer


def running(leader):
    """Return a job, and the request of its step, which a worker has accepted."""
    job = leader.submit("a")
    return job, leader.reply(leader.asked(Execute)[-1])


def run_ahead(leader, job, key="key", **changes):
    """Answer a flow's first turn: its call of `a` has created a record, and it then calls `b`."""
    (query,) = (each for each in leader.asked(Turn) if each.request.run == job.id)
    assert query.request.ahead
    step = AtomicStep(Command("call", "a", atomic=True), Event("result", START, 0, "out"), 1.0, (), written=(key,))
    steps = AtomicSteps([step], {key: None}, {key: [job.id]}, {}, Turned([Command("call", "b")]))
    leader.reply(query, Turned(more=True, atomic=replace(steps, **changes)))


def running_id(leader, **options):
    job = leader.submit("a", **options)
    return job.id, leader.reply(leader.asked(Execute)[-1])


def inherited(leader, late=0.0):
    """Return a run whose step its worker has reported to a new leader, and the step's request."""
    id, request = running_id(leader)
    leader.restart()
    leader.report(Adopt(request=request, late=late))
    return id, request


def wait(leader, seconds):
    for _ in range(seconds):
        leader.tick(1)


def executions(leader):
    return [each for each in leader.asked(Execute) if not each.request.repeated]


def phase(leader, id):
    return leader.ledger.jobs.all[id].phase


SLOTS = 8


class Waiting(LeadingScheduler):
    def restart(self):
        super().restart()
        self.snapshots = {}

    def step_of(self, run):
        return self.executions.get(run.id) or self.executions.of_jobs[run.execution_id]

    def hold(self, run, *awaited, is_queued=False, is_bounded=False, is_assumed=False):
        """Report a step as its worker would, now and with every `idle`. Return the borrowers in the reply."""
        step = self.step_of(run)
        names = tuple(getattr(each, "id", each) for each in awaited)
        awaits = {step.id: RunWait(names, is_bounded, is_assumed)} if names else {}
        self.snapshots[run.id] = Holding(step.active_worker, ((step.id, 60.0, is_queued),), awaits=awaits)
        return self.report(self.snapshots[run.id])[0].object.get(BORROWERS, [])

    def idle(self, seconds=5):
        """Return the problems after that time."""
        for _ in range(seconds):
            for snapshot in self.snapshots.values():
                self.report(snapshot)
            self.tick(1)
        return filled_by(self.machine).get("problems", [])

    def request_of(self, job):
        return next(each.request for each in self.asked(Execute) if each.request.meta.run == job.execution_id)

    def fill(self):
        """Take every slot, queue a backlog, and return the running jobs."""
        return [self.submit("a") for _ in range(SLOTS + 3)][:SLOTS]

    def set_queue(self, action="set", name="default", **limits):
        self.ledger.answer(ChangeQueue(action, name, **limits))


class Stopping(Waiting):
    """Its worker w1 has the parent, and is stopping. The other one is reserved for another queue."""

    def __init__(self):
        super().__init__()
        offer(self.executions.catalog, "w2", queues=["urgent"])
        self.parent = self.submit("a")
        self.workers.reachable = {"w2": ("w2", 1)}

    def is_hopeless(self, awaited, lends=True, is_bounded=False):
        step = self.parent.execution_id
        awaits = {step: RunWait((awaited.id,), is_bounded)}
        report = Holding("w1", ((step, 60.0, False),), awaits=awaits, lenders=(step,) * lends)
        self.report(report)
        self.tick(0.25)
        return HOPELESS in self.report(report)[0].object
