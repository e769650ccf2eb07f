"""Simulated clients that resubmit, read and delete finished runs while the ledger compresses them into packs."""

from __future__ import annotations

from functools import partial
from random import Random
from typing import Any

from msgspec.structs import replace

from dida.protocols.wire.durable import Tree
from dida.protocols.wire.history import DeleteRuns
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.runs import ListRuns, Run
from dida.scheduler.ledger.store.rows import DEFAULT_QUEUE, DONE, ENDED, Job
from tools.sweeps.simulator.audit import Audit
from tools.sweeps.simulator.flows import FLOWS, root_of
from tools.sweeps.simulator.live import Submit
from tools.sweeps.simulator.results import COLLIDING
from tools.sweeps.simulator.runs import SimulatedRuns

VISIT_INTERVAL = 0.25
"""The seconds between two visits. Each visit picks a finished run at random."""
PAGE = 7
DELETED_SHARE = 0.3
"""The share of the visits that delete their run, if they may."""


class EndedClients:
    """Revisits finished runs at random, and raises AssertionError if a reply is wrong."""

    def __init__(self, world: SimulatedRuns, submit: Submit, audit: Audit, rng: Random) -> None:
        self._world = world
        self._submit = submit
        self._audit = audit
        self._rng = rng
        self._requests: dict[str, Run] = {}
        """The first submission with each client id."""
        self._finished: dict[str, Job] = {}
        """The successful runs whose calls have all ended."""
        self._trees: dict[str, dict[str, Any]] = {}
        """The first reply to a `Tree` request for each finished run.

        Later replies must equal it, unless the run or one of its calls may have been removed.
        """

    def begin(self) -> None:
        """In a plan with packs, submit runs whose idempotency keys have the same hash, and start visiting runs."""
        if not self._world.plan.packs:
            return
        for name in self._rng.sample(COLLIDING, 4):
            request = Run(name, (self._rng.choice(("looks", "looks", "race")),), id=name, durable=True, retry=True)
            self._submit(request, lambda reply: None, self._rng.uniform(0, 0.6 * self._world.plan.faults))
        self._world.unanswered += 1
        self._visit_one()

    def with_key(self, request: Run) -> Run:
        """Return the submission to send, and perhaps mark its id as an idempotency key.

        Without an idempotency key, a submission is not safe to repeat after its run has been removed.
        """
        plan = self._world.plan
        if not (plan.packs and request.id):
            return request
        is_keyed = request.retry or bool(plan.packed_runs) or self._rng.random() < 0.6
        return self._requests.setdefault(request.id, replace(request, retry=is_keyed))

    def on_commit(self) -> None:
        """In a plan with packs, record the top-level runs that have succeeded, and read each flow's final call tree.

        The tree is read at once, so nearly always before the ledger compresses the flow.
        """
        if not self._world.plan.packs:
            return
        jobs = self._audit.jobs
        busy = {root_of(jobs[id], jobs).id for id in self._audit.open}
        for job in jobs.values():
            if job.phase == DONE and not job.parent and job.id not in self._finished and job.id not in busy:
                self._finished[job.id] = job
                if job.operator in FLOWS:
                    self._read(job)

    def _visit_one(self) -> None:
        if self._world.calm and not self._audit.open:
            self._world.unanswered -= 1
            for job in self._finished.values():
                self._repeat(job)
                self._read(job)
            self._list("", [], list(self._finished.values()), self._audit.leader.term)
            return
        if self._finished:
            job = self._rng.choice(list(self._finished.values()))
            self._repeat(job)
            self._read(job)
            may_delete = job.keyed and job.client_id in self._requests and job.operator != "talker"
            if may_delete and self._rng.random() < DELETED_SHARE:
                self._delete(job)
        self._world.cluster.at(VISIT_INTERVAL, self._visit_one)

    def _repeat(self, job: Job) -> None:
        def answered(reply: Ok) -> None:
            assert reply.words[0] == job.id, f"{job.client_id} has started {job.id}, and then leads to {reply.words[0]}"

        if job.client_id in self._requests:
            self._submit(self._requests[job.client_id], answered, 0.0)

    def _read(self, job: Job) -> None:
        was_gone = not self._audit.has(f"Job/{job.id}")
        self._submit(Tree(job.id), partial(self._on_tree, job, was_gone), 0.0)

    def _on_tree(self, job: Job, was_gone: bool, reply: Ok) -> None:
        tree, losses = dict(reply.object), self._audit.losses
        assert not (tree and was_gone), f"{job.id} is read after it has left the ledger"
        calls = [each.id for each in self._audit.jobs.values() if each.parent == job.id]
        if job.id in losses.deleting or (not tree and losses.may_be_dropped(job.id)):
            return
        assert tree.get("run") == job.id, f"{job.id} has ended, and is read as {tree}"
        if not any(map(losses.may_be_dropped, calls)):
            first = self._trees.setdefault(job.id, tree)
            assert tree == first, f"the tree of {job.id} was {first}, and is {tree}"

    def _list(self, cursor: str, found: list[str], expected: list[Job], term: int) -> None:
        """Page through the runs of the default queue, and check the listing.

        Each `expected` run of that queue must appear exactly once, unless it may have been removed. The check is
        skipped if the leader has changed, since a new leader does not know the cursor.
        """

        def listed(reply: Ok) -> None:
            found.extend(each["run"] for each in reply.object["runs"])
            if "next" in reply.object:
                self._list(reply.object["next"], found, expected, term)
                return
            losses = self._audit.losses
            for job in expected if term == self._audit.leader.term else ():
                may_be_gone = job.id in losses.deleting or losses.may_be_dropped(job.id)
                count = found.count(job.id)
                assert count == (job.queue == DEFAULT_QUEUE) or (may_be_gone and not count), (
                    f"{job.id} is listed {count} times"
                )

        self._submit(ListRuns(PAGE, queue=DEFAULT_QUEUE, from_=cursor), listed, 0.0)

    def _delete(self, job: Job) -> None:
        jobs = self._audit.jobs
        family = [each for each in jobs.values() if root_of(each, jobs).id == job.id]

        def deleted(reply: Ok) -> None:
            if reply.object.get("deleted"):  # otherwise an earlier copy has deleted it, perhaps without a commit
                self._audit.losses.check_deleted(job.id)

        if all(each.phase in ENDED for each in family):
            self._audit.losses.deleting.update(each.id for each in family)
            self._submit(DeleteRuns(runs=(job.id,)), deleted, 0.0)
