"""Begins a redo, which makes a workflow repeat the calls whose results were wrong.

It only marks those calls in each history, and holds the calls that came after them. `redo_plan` decides which, and
`revisions` does the rest during the replay.
"""

from __future__ import annotations

from dida.protocols.wire.durable import Redo, RedoPlan
from dida.scheduler.ledger.life import holds
from dida.scheduler.ledger.life.jobs import Jobs
from dida.scheduler.ledger.life.retries import Retries
from dida.scheduler.ledger.replay.commands import Commands
from dida.scheduler.ledger.replay.redo_plan import Member, RedoPlanner, described
from dida.scheduler.ledger.store.rows import ENDED, QUEUED, Job
from dida.scheduler.ledger.workflows.rewriting import begin_revision


class Redoing:
    """Carries out `redo` and `redoable` requests."""

    def __init__(self, jobs: Jobs, retries: Retries, commands: Commands) -> None:
        self._jobs = jobs
        self._retries = retries
        self._commands = commands
        self._planner = RedoPlanner(jobs, retries)

    def preview(self, job: Job, request: Redo) -> RedoPlan:
        """Return what a redo would do. Raises BadRequest or Unavailable if it would be refused."""
        return described(self._planner.plan(job, request))

    def redo(self, job: Job, request: Redo) -> RedoPlan:
        """Redo a workflow's calls, and return which. If it raises an error, nothing has changed."""
        root = self._planner.plan(job, request)
        plan = described(root)
        if not plan.redone_total:  # other versions have executed them all
            return plan

        for member in root.family():
            self._mark(member, request.fresh)
        if job.phase in ENDED:
            self._retries.retry(job, request.fresh)
        else:
            self._resume(job, request.fresh)
        return plan

    def _mark(self, member: Member, fresh: bool) -> None:
        job, history = member.job, member.history
        if not member.has_changes or (fresh and self._retries.would_start_over(job)):
            return
        forgotten = {call.id for call in member.forgotten}
        begin_revision(history, member.first, forgotten, member.dropped)
        for number, command in enumerate(history.commands):
            if command.run in forgotten:
                self._commands.vacate(job, number)
        for number in member.retried:
            history.amend(number, reopens=True)

    def _resume(self, job: Job, fresh: bool) -> None:
        """Move an open workflow and its open descendants to the current code, and hold those after a redone call."""
        if fresh:
            self._retries.let_start_over(job)
        self._retries.resume(job, fresh)
        self._jobs.flows.launch(job)

        revision = self._jobs.flows.histories[job.id].revision
        for child in self._jobs.families.children_of(job):
            if child.is_superseded:
                continue
            if child.phase == QUEUED:
                self._move_queued(child)
            else:
                self._resume(child, fresh)
            if revision and child.command >= revision.first:
                holds.hold(self._jobs, child)

    def _move_queued(self, job: Job) -> None:
        was_held = job.is_held
        holds.hold(self._jobs, job)  # its place in the queue depends on its code
        job.move_to(self._jobs.code)
        self._jobs.versions.update(job)
        if not was_held:
            holds.release(self._jobs, job)
