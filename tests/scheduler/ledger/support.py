"""What the tests of the ledger share."""

import pytest
from msgspec import UNSET

from dida import errors
from dida.base.adapters import PERIODIC_SENDER
from dida.base.conflicts import OUTDATED
from dida.base.versions import Version
from dida.errors import DidaError
from dida.protocols.wire.bundles import version_of
from dida.protocols.wire.declarations import Declaration
from dida.protocols.wire.deployments import Deploy
from dida.protocols.wire.durable import ChangeQueue, ChangeSchedule, ListSchedules
from dida.protocols.wire.messages import LedgerCommit, LedgerRead, No, Ok, Request
from dida.protocols.wire.periodic import Periodic
from dida.protocols.wire.runs import CallInfo, ListRuns, Run
from dida.scheduler.executions.catalog import Catalog
from dida.scheduler.executions.executions import Executions
from dida.scheduler.executions.failure import Failure
from dida.scheduler.executions.run_index import RunIndex
from dida.scheduler.executions.scheduling import LeastActive
from dida.scheduler.ledger.leading import leadership
from dida.scheduler.ledger.leading.leadership import Leadership, Sleep
from dida.scheduler.ledger.leading.problems import problems_of
from dida.scheduler.ledger.leading.step_executions import StepExecutions
from dida.scheduler.ledger.leading.views import Views
from dida.scheduler.ledger.store.effects import Changed, Launch, LedgerEnvironment
from dida.scheduler.ledger.store.rows import Queue, Schedule
from dida.scheduler.ledger.store.table import LEADER
from tools.harness.ledgers import StoredLedger, store
from tools.harness.specs import add_labels, add_pool, list_code, offer


class DeclaringLeader(StoredLedger):
    def __init__(self, has_worker_token=True):
        self.workers = {}
        super().__init__(workers=lambda: self.workers, has_worker_token=lambda: has_worker_token)

    def live(self, seconds, **workers):
        """Let exactly these workers live for so long, and return the queue's and the schedule's numbers."""
        for id in {*self.workers, *workers}:
            offer(self.environment.catalog, id, operators=["a"], declares=workers.get(id) or UNSET)
        self.workers = workers
        self.started = self.advance() + self.advance(seconds)
        queue, schedule = self.ledger.table[Queue].get("mail"), self.ledger.table[Schedule].get("report")
        return queue and queue.concurrency, schedule and schedule.spec.every / 3600

    def set_both(self, number, **options):
        self.answer(ChangeQueue("set", "mail", concurrency=number, **options))
        self.answer(ChangeSchedule("set", "report", operators=("a",), every=3600.0 * number, **options))
        self.advance()

    @property
    def notes(self):
        return "\n".join(self.ledger.declarations.notes())

    @property
    def problems(self):
        return "\n".join(problems_of(self.ledger, ()))


CPU, GPU = {"w1": ("127.0.0.1", 1)}, {"g1": ("127.0.0.1", 2)}


class Labelled(StoredLedger):
    def __init__(self, gpu_threads=0):
        self.gpu_threads, self.executions = gpu_threads, Executions(LeastActive(), "test")
        catalog = self.executions.catalog
        for id, operators, labels in (("w1", ["cpu"], ()), ("g1", ["cpu", "gpu"], ["gpu"])):
            self.executions.policy.on_worker(id)
            list_code(catalog, id, operators)
            add_labels(catalog, id, labels, {"gpu": "gpu"})
            offer(catalog, id, threads=2)
        super().__init__(room=4, catalog=catalog, labelled_threads=lambda label: self.gpu_threads)

    def waiting_for(self, id):
        return Views(self.ledger, self.executions).get(id).durable.waiting_for


def launched(stored, workers):
    step_executions = StepExecutions(stored.ledger, stored.executions)
    return step_executions, [
        step_executions.launch(each, workers) for each in stored.effects if isinstance(each, Launch)
    ]


class Store:
    def __init__(self):
        self.now, self.records, self.commits = 0.0, {}, 0
        self.down = self.loses_replies = False

    @property
    def version(self):
        return Version(self.commits, 1) if self.commits else None

    def answer(self, request):
        if self.down:
            return DidaError(errors.UNAVAILABLE)
        if isinstance(request, LedgerRead):
            return Ok((self.records[LEADER], str(self.version))) if self.commits else DidaError(errors.NO_SUCH_RECORD)
        if not isinstance(request, LedgerCommit):
            keys = [*sorted(key for key in self.records if key >= request.from_)[:4], None][:4]
            return Ok((), {"records": {key: [["1.1", self.records[key]]] for key in keys[:-1]}, "next": keys[-1]})
        if request.checks != {LEADER: self.version}:
            return No()
        assert len(request.writes) <= leadership.MAX_KEYS + 1
        store(self.records, request.writes)
        self.commits += 1
        return DidaError(errors.UNKNOWN_OUTCOME) if self.loses_replies else Ok((), {"versions": {LEADER: self.version}})

    def run(self, seconds, *schedulers, commits=float("inf")):
        """Let these schedulers work for so long, or for so many commits; any others are paused."""
        end, last = self.now + seconds, self.commits + commits
        while self.commits < last and (due := min(schedulers, key=lambda each: each.wakes)).wakes <= end:
            self.now = max(self.now, due.wakes)
            due.step()
        self.now = end


class Scheduler(Leadership):
    def __init__(self, storage, url):
        super().__init__(url, f"{url}@{storage.now}", LedgerEnvironment(lambda: storage.now, lambda: 0.0, lambda: 0))
        self.storage, self.work, self.given, self.wakes, self.acknowledged = storage, self.run(), None, 0.0, []

    def step(self):
        given, self.given = self.given, None
        match self.work.throw(given) if isinstance(given, DidaError) else self.work.send(given):
            case Request() as request:
                self.given, self.wakes = self.storage.answer(request), self.storage.now + 0.001
            case Sleep(seconds):
                self.wakes = self.storage.now + seconds
            case list(effects):
                self.acknowledged += [each for each in effects if isinstance(each, str)]

    def submit(self, input):
        self.ledger.answer(Run(input, ("a",), durable=True))
        self.ledger.table.effects.append(input)

    @property
    def inputs(self):
        return [job.input for job in self.ledger.jobs.all.values()]


def elected():
    """Return a store, and the winner and the loser of the race to lead it."""
    storage = Store()
    leader, standby = Scheduler(storage, "a:1"), Scheduler(storage, "b:1")
    storage.run(0.5, leader, standby)
    assert leader.certain
    assert standby.ledger is None
    return storage, leader, standby


@pytest.fixture
def stored():
    stored = Labelled(1)
    stored.ledger.environment.workers = lambda: CPU
    return stored


class Aged(StoredLedger):
    """It packs three runs at a time, and leaves the newest two."""

    def __init__(self, **limits):
        super().__init__(**{"pack_rows": 3, "loose_rows": 2} | limits)

    def advance(self, seconds=0.0):
        started = super().advance(seconds)
        for effect in self.effects:
            if isinstance(effect, Changed):
                self.jobs.on_saved(effect)
        return started

    def succeed(self, count=1, key=None, **options):
        runs = []
        for number in range(count):
            keyed = {"id": f"{key}{number}", "retry": True} if key else {}
            runs.append(self.submit(**options, **keyed))
            self.advance()
            self.finish(runs[-1])
            self.advance()
        self.advance()
        return runs

    def fail(self):
        run = self.submit()
        self.advance()
        self.jobs.on_failure(self.jobs.all[run], Failure("no"), 1, 0)
        self.advance()
        return run

    def stored(self, tag):
        return [key for key in self.records if key.startswith(f"{tag}/")]

    def pages(self, **filters):
        index = RunIndex("life", 10, 2**20, 10_000)
        index.durable = Views(self.ledger, index)
        cursor = filters.pop("from_", "")
        for _ in range(1000):
            page = index.listing(ListRuns(**filters, from_=cursor), index.cursor(cursor) if cursor else None)
            yield page["runs"]
            if not (cursor := page.get("next")):
                return
        raise AssertionError("the list never ends")

    def listed(self, **filters):
        return [run["run"] for page in self.pages(**filters) for run in page]


def code(application="shop", **hours):
    specs = (
        ChangeSchedule("set", name, operators=(PERIODIC_SENDER + "x",), every=3600.0 * n, overlap="allow")
        for name, n in hours.items()
    )
    return Periodic(application, tuple(specs), is_enabled=bool(hours))


class Leader(StoredLedger):
    def __init__(self, images):
        self.workers, self.images = {}, images
        super().__init__(workers=lambda: self.workers)

    def live(self, seconds, **workers):
        """Let exactly these workers live for so long, and return the hours of each schedule."""
        for id in {*self.workers, *workers}:
            declaration = Declaration() if self.images and id in workers else UNSET
            offer(self.environment.catalog, id, declares=declaration, periodic=workers.get(id) or UNSET)
        self.workers = workers
        self.advance()
        self.advance(seconds)
        return {name: (each.spec.every or 0) / 3600 for name, each in self.ledger.table[Schedule].items()}


class Beat(Leader):
    def __init__(self):
        super().__init__(images=False)
        self.live(0, w=code(a=1))

    def next_sender(self):
        (sender,) = self.advance(3600)
        return sender

    def send(self, sender, number=0):
        task = self.submit(id=f"beat/{sender}/{number}", retry=True, call=CallInfo(sent_by=sender))
        self.advance(0.1)
        return task

    def next_task(self):
        sender = self.next_sender()
        task = self.send(sender)
        self.finish(sender)
        return task

    def fail(self, run):
        self.jobs.on_failure(self.jobs.all[run], Failure("raised"), 0, 0)

    @property
    def outcome(self):
        (shown,) = self.ledger.schedules.listing(ListSchedules())["schedules"]
        return shown["last_outcome"], shown["last_outcome_run"]


class Contended(StoredLedger):
    def started(self, input="in", operator="a", **options):
        run = self.submit(input, (operator,), **options)
        assert self.advance() == [run]
        return run

    def conflict(self, run, keys="k"):
        """Return the runs that start."""
        self.jobs.on_conflict(self.jobs.all[run], dict.fromkeys(keys, OUTDATED), (0, 0))
        return self.advance()

    def line(self, count, **options):
        """Return runs with different operators and inputs. The first has the claim."""
        runs = [self.started(str(number), "ab"[number % 2], **options) for number in range(count)]
        assert [self.conflict(run) for run in runs] == [runs[:1]] + [[]] * (count - 1)
        return runs

    def stall(self, seconds):
        self.advance(seconds)
        self.jobs.lines.expire_claims(self.now)
        self.jobs.waiters.expire_claims(self.now)
        return self.advance()

    def succeed(self, run):
        self.finish(run)
        return self.advance()


WORKERS = {"w1": ("127.0.0.1", 1)}
OPERATORS = ("a", "pooled", "rated", "rated_pooled")
RATES = {"rated": 1.0, "rated_pooled": 0.5}


class Tenants(StoredLedger):
    """The queue `q`, and a worker with two processes."""

    def __init__(self, **limits):
        catalog = Catalog()
        list_code(catalog, "w1", OPERATORS, rates=RATES)
        add_pool(catalog, "w1", 2, ["pooled", "rated_pooled"])
        super().__init__(
            catalog=catalog, workers=lambda: WORKERS, processes=lambda label: 2, labelled_threads=lambda label: 1
        )
        self.answer(ChangeQueue("set", "q", **limits))

    def send(self, key, *operators, queue="q", **options):
        return self.submit(operators=operators or ("a",), queue=queue, queue_key=key, **options)

    def waiting_for(self, run):
        return Views(self.ledger, Executions(LeastActive(), "test")).get(run).durable.waiting_for


def deploy(it, number, **fields):
    version = version_of(data := bytes([number]))
    it.ledger.deployments.upload(version, 0, data)
    it.ledger.deployments.change(Deploy("set", version, **fields))
    it.advance()
    return version
