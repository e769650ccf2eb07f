"""Checks each batch that the ledger commits, and in the end compares the rows with what the steps really did.

It reads the schedulers' storage traffic, never their memory. A batch counts as committed once a reply shows its leader
row, and no scheduler can build on it before that.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from itertools import chain

import msgspec

from dida.base.versions import Version
from dida.protocols.replication.keys import stored_key
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.durable import ChangeQueue, ChangeSchedule
from dida.protocols.wire.flows import Turn
from dida.protocols.wire.messages import LedgerCommit, LedgerRead, Ok, Reply, Request
from dida.scheduler.ledger.leading.succession import Leader
from dida.scheduler.ledger.queueing.epilogues import records_ending
from dida.scheduler.ledger.queueing.repeats import MAX_REPEATS_IN_PLACE
from dida.scheduler.ledger.store.rows import (
    DONE,
    ENDED,
    FAILED,
    PARKED,
    QUEUED,
    RUNNING,
    WAITING,
    Job,
    Postponed,
    Queue,
    Schedule,
    Segment,
    StoredResult,
)
from dida.scheduler.ledger.store.table import LEADER, Table
from tools.sweeps.simulator.atomic import AtomicSteps
from tools.sweeps.simulator.flows import FLOWS, judge_flows, root_of
from tools.sweeps.simulator.long_rows import LongRows
from tools.sweeps.simulator.losses import Losses
from tools.sweeps.simulator.needs import ANY_THREAD, KEYED_MAIL, LIMITED_MAIL, NESTED_QUEUE, POOLED, place_for
from tools.sweeps.simulator.operators import ATOMIC, INITIAL, SENDER, Done
from tools.sweeps.simulator.placements import check_labels, check_reservation
from tools.sweeps.simulator.progress import Progress
from tools.sweeps.simulator.releases import Releases
from tools.sweeps.simulator.runs import SimulatedRuns, Told
from tools.sweeps.simulator.sharing import Sharing
from tools.sweeps.simulator.stored import StoredRows

FRESH_RETRY_ID = "fresh"
"""The request id of a retry with `fresh=True`. Unlike other retries, it may repeat a step's storage updates."""
CONCURRENCY, RATE = 2, 4.0
QUEUES = NARROW, SLOW = (
    ChangeQueue("set", "narrow", concurrency=CONCURRENCY, per_key=1),
    ChangeQueue("set", "slow", rate=RATE),
)
LOW_RATE_QUEUE = ChangeQueue("set", "rare", rate=0.1)
"""A queue whose rate limit is so low that the scheduler must store when its runs start.

The interval between two starts is longer than the time that a new leader waits.
"""
SCHEDULE = ChangeSchedule("set", "ticks", operators=("looks",), every=1.0, overlap="allow", catch_up="all")


class Audit:
    """Tracks the committed ledger in a simulation, and checks its invariants.

    A violation during the simulation raises AssertionError. `judge` returns those that it finds at the end.
    """

    def __init__(self, world: SimulatedRuns, releases: Releases) -> None:
        self.world = world
        self.stored = StoredRows()
        self.losses = Losses(self.stored, world.plan.packed_runs)
        self.after_commit: Callable[[], None] = lambda: None
        self.atomic = AtomicSteps(world, world.bank)
        self.jobs: dict[str, Job] = {}
        """Every job that was ever committed, by id, including those since deleted or dropped."""
        self.open: list[str] = []
        self.leader = Leader("", "", 0, ())
        self.failovers = 0
        self.logs: dict[tuple[int, str], list[Done]] = {}
        """The storage calls of the successful execution that the leader accepted, by leader term and execution."""
        self.failed: dict[str, int] = {}
        """The step executions whose failure is recorded, with the number of updates that they had made."""
        self.waits: dict[str, Postponed] = {}
        """The latest wait of each run that has had a step postponed."""
        self.results: dict[tuple[str, str], float] = {}
        """The expiry time of every result that was ever committed, by key and value."""
        self.stranded: set[str] = set()
        """The steps that may have given up their slots, because only reserved workers could be reached."""
        self._slotless: dict[tuple[int, Version | None], set[str]] = {}
        """For each batch, the steps in `stranded` that still had no worker when its leader first proposed it."""
        self.long_rows = LongRows(world.plan.record_size)
        self._releases = releases
        self._progress = Progress()
        self._sharing = Sharing()
        self._queues: dict[str, Queue] = {}
        self._proposed: dict[str | None, tuple[LedgerCommit, float] | None] = {}
        self._batches: dict[tuple[int, Version | None], float] = {}
        """When the first attempt at each batch was sent."""
        self._clocks: dict[str, Callable[[], float]] = {}
        """The wall clock of each leader incarnation, since a batch may be seen committed after its leader restarts."""
        self._last_starts: dict[str, float] = {}
        self._first_ticks: dict[str, float] = {}

    def on_request(self, request: Request) -> None:
        if isinstance(request, LedgerCommit):
            leader = msgspec.json.decode(request.writes[LEADER] or "", type=Leader)
            self._clocks.setdefault(leader.life, self.world.schedulers[leader.url].machine.context.wall)
            self._releases.on_proposal(leader)
            batch = leader.term, request.checks[LEADER]
            began = self._batches.setdefault(batch, self.world.cluster.now)
            self._slotless.setdefault(batch, self._still_stranded(leader))
            row = request.writes[LEADER]
            earlier = self._proposed.setdefault(row, (request, began))
            if earlier and earlier[0].checks[LEADER] != request.checks[LEADER]:
                self._proposed[row] = request, began  # that was a refused attempt at the previous batch

    def _still_stranded(self, leader: Leader) -> set[str]:
        """Return `stranded` without the steps that now have a worker.

        The remaining steps do not count toward the concurrency limit of the queue `NARROW`.
        """
        executions = self.world.schedulers[leader.url].machine.executions.of_jobs
        return self.stranded - {run.id for run in executions.values() if not run.unassigned}

    def on_reply(self, request: Request, reply: Reply) -> None:
        if isinstance(reply, Ok) and isinstance(request, LedgerCommit | LedgerRead):
            row = request.writes[LEADER] if isinstance(request, LedgerCommit) else reply.words[0]
            if row and (batch := self._proposed.get(row)):
                self._proposed[row] = None  # its leader may not know, and propose it again
                self._on_commit(msgspec.json.decode(row, type=Leader), *batch)

    def on_acknowledged(self, run: str) -> None:
        assert run in self.jobs, f"{run} is acknowledged, and not committed"

    def on_dispatch(self, worker: str, request: Execute) -> None:
        assert request.meta.run in self.world.started, f"{request.meta.run} is dispatched without a committed intent"
        queue = self.jobs[request.durable_step.run].queue if request.durable_step else ""
        check_labels(worker, request, queue)
        job = self.jobs[request.durable_step.run] if request.durable_step else None
        if self.world.plan.reserved and not (job and (records_ending(job) or job.operator == SENDER)):
            check_reservation(worker, request.meta.run, queue)

    def on_turn(self, worker: str, turn: Turn) -> None:
        if self.world.plan.reserved:
            check_reservation(worker, turn.run, turn.queue)

    def _on_commit(self, leader: Leader, request: LedgerCommit, proposed: float) -> None:
        assert leader.term >= self.leader.term, f"{leader.url} has committed after it was deposed"
        self.failovers += self.leader.url not in ("", leader.url)
        self.leader = leader
        rows = self.long_rows.on_commit({key: text for key, text in request.writes.items() if key != LEADER})
        self._releases.on_commit(leader, rows)
        if not rows:
            return
        self.world.cluster.say(f"{leader.url} COMMITS {rows}")
        batch = self.stored.on_commit(rows)
        table = Table(batch.written)
        self.losses.on_commit(batch, table, self._clocks[leader.life]())
        self.world.refusals.on_commit(leader.url, table)
        self.atomic.on_commit(request, table[Segment], proposed)
        before, self.jobs = self.jobs, self.jobs | table[Job]
        self.open = [job.id for job in self.jobs.values() if job.phase not in ENDED]
        self.waits |= table[Postponed]
        self._queues |= table[Queue]
        self._progress.on_commit(leader.term, before, table[Job], self._queues)
        self._sharing.on_commit(leader.term, proposed, before, table[Job], self._queues)
        self.results.update(((row.id, row.value), row.until) for row in table[StoredResult].values())
        for job in table[Job].values():
            if job.id not in before and job.phase == DONE and job.operator in ATOMIC:
                assert not self.jobs[job.parent].cancelling, f"{job.id} ran ahead, though its flow was cancelled"
                self.atomic.ran_ahead.add(job.id)
                continue
            old = before.get(job.id) or Job(job.id, job.input, job.operators)
            assert job.phase != PARKED, f"{job.id} is parked: {job.failure}"
            self._check_wait(old, job, table[Postponed].get(job.id))
            if job.operator not in FLOWS:
                self._check_steps(old, job)
            if job.began not in (0, old.began):
                self._check_start(job, proposed, before, self._slotless[leader.term, request.checks[LEADER]])
        for schedule in table[Schedule].values():
            self._check_ticks(schedule)
        self.after_commit()

    def _check_wait(self, old: Job, job: Job, new: Postponed | None) -> None:
        """Assert that a postponed step is not launched early.

        Also record how many storage updates the step has made, since it must make no more while it waits.
        """
        if new is not None:
            self.failed[old.execution_id] = job.updates
        if not self.has(f"Postponed/{job.id}"):
            return
        assert job.phase not in ENDED, f"{job.id} has ended, and is still postponed"
        if job.phase == RUNNING and (new or old.phase != RUNNING):
            wall = self._clocks[self.leader.life]()
            assert wall >= self.waits[job.id].until, f"{job.id} has got its next attempt before its time"

    def _check_steps(self, old: Job, job: Job) -> None:
        finished, retry = len(old.steps), root_of(job, self.jobs).retry_id
        retried = bool(retry) and (job.began != old.began or job.phase == QUEUED or old.phase in ENDED)
        assert job.steps[:finished] == old.steps, f"a finished step of {job.id} has changed"
        assert old.phase not in ENDED or job.phase == old.phase or retried, f"{job.id} had ended, and is {job.phase}"
        if retried and retry != FRESH_RETRY_ID and old.phase in ENDED and old.updates:
            assert job.execution_id == old.execution_id, f"the retry of {old.execution_id} would repeat its updates"
        if len(job.steps) > finished:
            self._on_success(old.execution_id, job.steps[finished].output)
        elif old.phase == RUNNING and (job.phase in ENDED or retried):
            self._on_failure(old.execution_id, job, retried)
        elif old.phase == RUNNING and job.execution_id != old.execution_id:
            # It has met a conflict, or is retried by a leader that may not store the wait. It must have made no update.
            self.failed[old.execution_id] = 0
        if job.phase == RUNNING:
            assert len(job.steps) < len(job.operators), f"{job.id} has finished its steps, and is running again"
            self.world.started[job.execution_id] = (job.operators[len(job.steps)],)
            if job.execution_id in self.failed:
                assert not (late := self._late(job.execution_id, self.world.updates_of(job.execution_id))), late
                del self.failed[job.execution_id]

    def _on_success(self, execution_id: str, output: str) -> None:
        """Record the successful execution of one step of a durable run.

        `execution_id` names the step's one-step run. The checker for non-durable runs later compares that run's
        storage updates with the recorded execution.
        """
        world = self.world
        world.told[execution_id] = Told(
            DONE, output, self.logs[self.leader.term, execution_id], world.updates_of(execution_id)
        )

    def _on_failure(self, execution_id: str, job: Job, retried: bool) -> None:
        # a fresh retry in the same batch has erased the count
        self.failed[execution_id] = (
            len(self.world.updates_of(execution_id)) if retried and job.execution_id != execution_id else job.updates
        )
        if job.failure is not None:
            assert "expired" not in job.failure.reason, f"the journal of {execution_id} was forgotten while it was open"
            if job.deadline is None:
                self.world.told[execution_id] = Told(FAILED, job.failure.reason, [], [])

    def _late(self, execution_id: str, updates: list[tuple[str, str]]) -> str:
        late = len(updates) > self.failed[execution_id]
        return (
            f"{execution_id} is recorded as failed after {self.failed[execution_id]} updates, and made {updates}"
            if late
            else ""
        )

    def _check_start(self, job: Job, now: float, before: dict[str, Job], slotless: set[str]) -> None:
        assert job.began >= job.not_before, f"{job.id} has started before its time"
        if job.undoing and job.input in ("relay", "release"):
            running = [id for id in self.open if self.jobs[id].parent == job.parent and id != job.id]
            assert not running, f"the compensation {job.id} has started while {running} is open"
        elif job.undoing:
            calls = [each.phase for each in self.jobs.values() if each.undo and each.input == job.input]
            assert DONE in calls, f"the compensation {job.id} has started while its call is {calls}"
        if job.option("unique"):
            rivals = [id for id in self.open if id != job.id and self.jobs[id].option("unique") and self.jobs[id].began]
            assert job.ended or not rivals, f"{job.id} has started while {rivals} holds its unique key"
        if rate := {SLOW.name: SLOW.rate, LOW_RATE_QUEUE.name: LOW_RATE_QUEUE.rate}.get(job.queue):
            seconds = now - self._last_starts.get(job.queue, float("-inf"))
            assert seconds > 0.999 / rate, f"{job.id} has started faster than the rate allows"
            self._last_starts[job.queue] = now
        if job.operator == SENDER:
            return  # it goes before every other run
        if job.queue == NESTED_QUEUE and job.client_id.endswith(".child"):
            return  # it may have borrowed its parent's slot
        if job.queue == LIMITED_MAIL:
            running = [id for id in self.open if self.jobs[id].queue == job.queue and self.jobs[id].phase == RUNNING]
            limit = self._queues[job.queue].concurrency
            assert len(running) <= limit, f"{running} exceed the concurrency of {job.queue}, which is {limit}"
        if job.queue in (LIMITED_MAIL, KEYED_MAIL):
            return  # so may a mail
        others = [each for each in self.jobs.values() if each.queue == job.queue and each is not job]
        if job.queue == NARROW.name:
            # A waiting flow frees its slot, perhaps within the batch in which it started.
            earlier = [each for each in others if job.operator not in FLOWS or each.began <= job.began]
            if job.operator in FLOWS:  # a step that has waited for a retry may have got the slot afterwards
                earlier = [each for each in earlier if not _has_waited(before.get(each.id, each), each)]
            if job.operator in FLOWS and job.ended:  # it may have been cancelled in the instant of its start
                earlier = [each for each in earlier if each.began < job.ended]
            chains = sum(
                each.phase == RUNNING and not each.flow and each.execution_id not in slotless for each in earlier
            )
            assert chains < CONCURRENCY, f"{job.id} exceeds the concurrency"
            others = [each for each in others if each.queue_key == job.queue_key]
            # A run may also end within its first batch, and so pass its key on.
            active = [each for each in others if each.phase not in (QUEUED, *ENDED)]
            assert all(job.ended and each.began >= job.ended for each in active), (
                f"{job.id} exceeds the limit of its key"
            )
        queue = self._queues.get(job.queue)
        if queue is not None and (queue.fair or queue.per_key_rate):
            return  # `Sharing` checks its order
        for other in others:
            if other.id not in before and other.start + 0.001 > job.began:
                continue  # it arrived in the same batch, but after that start
            if other.id in self.waits and other.id in before and before[other.id].phase == RUNNING:
                continue  # it was postponed in the same batch, perhaps after that start
            if other.id in before and before[other.id].phase == WAITING:
                continue  # it was woken in the same batch, perhaps after that start
            takes_turns = other.id in self.waits and other.attempts[0] > 1 + MAX_REPEATS_IN_PLACE
            if takes_turns and other.priority == job.priority:
                continue  # `make fairness` checks the turns that a repeated step takes within its priority
            if other.id in self.waits and self.waits[other.id].until > job.began:
                continue  # its retry was due by the clock of the last leader, but is not by this one's
            if place_for(other.operator, other.queue) not in (ANY_THREAD, place_for(job.operators[0], job.queue)):
                continue  # a run that waits for a process or a label holds up only those with the same need
            if job.queue == NARROW.name and job.operators[0] in POOLED and other.number > job.number:
                continue  # it may have held its key, while it waited for a process, before the other arrived
            if other.phase == QUEUED and not (other.not_before or other.serial or root_of(other, self.jobs).retry_id):
                assert (-job.priority, job.number) < (-other.priority, other.number), f"{job.id} overtook {other.id}"

    def _check_ticks(self, schedule: Schedule) -> None:
        times = sorted(job.not_before for job in self.jobs.values() if job.schedule == schedule.id)
        times += [schedule.next] if schedule.next else []
        if not times:
            return  # it was set and paused within one batch
        first = self._first_ticks.setdefault(schedule.id, times[0])
        ticks = [round(time - first, 2) for time in times]
        assert ticks == list(range(len(ticks))), f"the schedule does not have one run per tick: {ticks}"

    def has(self, key: str) -> bool:
        """Return True if a ledger row is committed, either as its own record or inside a pack of rows."""
        return key in self.stored.rows

    def table(self) -> Table:
        """Return a table of all committed ledger rows, including the packed ones."""
        return Table(self.stored.rows)

    def judge(self) -> list[str]:
        """Compare the storage's final records with the committed ledger, and return the violations."""
        world = self.world
        store = next(node.replica for node in world.cluster.nodes.values() if node.replica).state.store
        wrong = [
            late for execution_id in self.failed if (late := self._late(execution_id, world.stored(execution_id, [])))
        ]
        for key, text in self.long_rows.records.items():
            entry = store.current(stored_key(key, ledger=True))
            if (entry and entry.value) != text:
                wrong.append(f"the row {key} is not stored as it was committed")
        at_rest = (
            self._judge_counters(),
            self._judge_writes(),
            judge_flows(self.jobs),
            self.atomic.judge(self.jobs, self.failed),
        )
        return wrong if self.open else [*wrong, *chain(*at_rest)]

    def _judge_writes(self) -> Iterator[str]:
        """Yield a violation for each write of a finished step that was lost, or that a later step missed.

        Only keys in the ledger's storage group are checked.
        """
        for job in self.jobs.values():
            written: dict[str, Version] = {}
            for access in (each for step in job.steps for each in step.records if self.world.cluster.holds(each.key)):
                key, version, store = access.key, access.version, self.world.store_of(access.key)
                if version < written.get(key, version):
                    yield f"{job.id} has {access.how} {key} {version} after it wrote {written[key]}"
                if access.how in ("written", "updated"):
                    written[key] = version
                    if store.find(key, version) is None and len(store.versions(key)) < store.max_versions:
                        yield f"{key} {version} is lost, though a finished step of {job.id} wrote it"

    def _judge_counters(self) -> Iterator[str]:
        """Yield a violation if the stored counter `x` or `y` does not match the transfers in the ledger.

        Each `transfer` step decrements `x`, and then increments `y`.
        """
        world = self.world
        made = Counter(
            self.failed.get(execution_id, 2) for execution_id, names in world.started.items() if names == ("transfer",)
        )
        for key, change in (("x", -made[1] - made[2]), ("y", made[2])):
            entry, expected = world.store_of(key).current(key), str(int(INITIAL[key]) + change)
            if (entry and entry.value) != expected:
                yield f"the counter {key} is {entry and entry.value}, and the ledger accounts for {expected}"


def _has_waited(old: Job, new: Job) -> bool:
    """Return True if the scheduler made a step wait between these two states of its durable run.

    An immediate retry by the worker does not count. Such a retry leaves the run's `epoch` unchanged.
    """
    if old.phase == WAITING:
        return True
    return new.attempts[0] > old.attempts[0] and (new.generation, new.epoch) != (old.generation, old.epoch)
