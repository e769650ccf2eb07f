"""Keeps the schedules for the periodic tasks of applications equal to what their current code declares.

Code that `dida up` runs or that is deployed applies at once. The images of `dida worker` must agree for a while,
because two of them run during a rollout. Nothing is resumed, and a schedule that somebody else has set is left alone.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from dida.errors import BadRequest, plain
from dida.protocols.wire.durable import ChangeSchedule
from dida.protocols.wire.live import NEEDS_UPGRADE
from dida.protocols.wire.periodic import PERIODIC_FORMAT, Periodic, application_of, is_from_image
from dida.scheduler.ledger.agreement import Agreement
from dida.scheduler.ledger.jobs import Jobs
from dida.scheduler.ledger.rows import Schedule
from dida.scheduler.ledger.schedules import stored_settings


class _Source(NamedTuple):
    periodic: Periodic
    is_image: bool


class _Wanted(NamedTuple):
    request: ChangeSchedule
    stored: ChangeSchedule


class PeriodicTasks:
    """The leader's decisions about them. `change` applies a request, or raises BadRequest."""

    def __init__(self, jobs: Jobs, change: Callable[[ChangeSchedule], None]) -> None:
        self.problems: list[str] = []
        self.notes: list[str] = []
        self._environment = jobs.environment
        self._schedules = jobs.table[Schedule]
        self._change = change
        self._sources: list[_Source] = []
        self._wanted: dict[str, _Wanted | None] = {}
        """By name; None while the code of the workers disagrees."""
        self._agreement = Agreement[str](self._environment.now())

    def review(self, now: float) -> None:
        """Create, change and delete the schedules that are due for it."""
        self.problems, self.notes = [], []
        self._collect(now)
        if self._environment.scheduler_format < PERIODIC_FORMAT:
            if self._wanted and self._environment.scheduler_format:
                self.problems.append(f"no periodic task runs, since {NEEDS_UPGRADE.format('beat = true')}")
            return
        for schedule in list(self._schedules.values()):
            if application_of(schedule.declared_by) and schedule.id not in self._wanted:
                self._review_undeclared(schedule, now)
        for name, wanted in self._wanted.items():
            try:
                self._review_declared(name, wanted, now)
            except BadRequest as refusal:
                self.problems.append(f"the periodic task {name} cannot be scheduled: {plain(refusal)}")

    def _current_sources(self) -> list[_Source]:
        catalog = self._environment.catalog
        if catalog.current:
            bundle = catalog.bundles.get(catalog.current)
            return [_Source(bundle.manifest.periodic or Periodic(), False)] if bundle and bundle.manifest else []
        sources: list[_Source] = []
        workers = self._environment.workers()
        for worker, periodic in catalog.periodic.items():
            source = _Source(periodic, worker in catalog.declarations)
            if worker in workers and source not in sources:
                sources.append(source)
        return sources

    def _collect(self, now: float) -> None:
        sources = self._current_sources()
        if sources == self._sources:
            return
        self._sources = sources
        declared: dict[str, list[tuple[_Source, ChangeSchedule]]] = {}
        for source in sources:
            for spec in source.periodic.schedules:
                declared.setdefault(spec.name, []).append((source, spec))
        self._wanted = {name: self._agreed(versions) for name, versions in declared.items()}
        self._agreement.update(((name, repr(wanted)) for name, wanted in self._wanted.items()), now)

    def _agreed(self, versions: list[tuple[_Source, ChangeSchedule]]) -> _Wanted | None:
        """Any worker of the application may be asked to send the task, so each must have the entry."""
        (periodic, _), spec = versions[0]
        senders = [it for it, _ in self._sources if it.application == periodic.application and it.is_enabled]
        if len(versions) != len(senders) or any(other != spec for _, other in versions):
            return None
        declarer = periodic.declarer(all(source.is_image for source, _ in versions))
        request = replace(spec, action="set", declared=True, declared_by=declarer)
        return _Wanted(request, stored_settings(request))

    def _review_declared(self, name: str, wanted: _Wanted | None, now: float) -> None:
        is_stable = self._agreement.is_stable(name, now)
        if wanted is None:
            if is_stable:
                self.notes.append(
                    f"the workers disagree about the periodic task {name}, so nothing is applied:"
                    " give them all the same beat_schedule"
                )
            return
        request, schedule = wanted.request, self._schedules.get(name)
        if is_from_image(request.declared_by) and not is_stable:
            return
        if schedule is not None and not application_of(schedule.declared_by):
            self.notes.append(
                f"the schedule {name} was set elsewhere, and takes the place of a periodic task:"
                f" to follow beat_schedule again, run dida schedule delete {name}"
            )
        elif schedule is None or (schedule.spec, schedule.declared_by) != (wanted.stored, request.declared_by):
            self._change(request)

    def _review_undeclared(self, schedule: Schedule, now: float) -> None:
        """Delete a schedule that its application no longer has. Scaling to zero or a failed import deletes nothing."""
        application = application_of(schedule.declared_by)
        own = [source for source in self._sources if source.periodic.application == application]
        is_stable = self._agreement.is_stable(schedule.id, now)
        if own:
            has_ended = is_stable or not any(source.is_image for source in own)
        else:  # the project has become another application, or none of Celery's
            has_successor = any(not source.is_image for source in self._sources)
            has_ended = is_stable and has_successor and not is_from_image(schedule.declared_by)
        if has_ended:
            self._change(ChangeSchedule("delete", schedule.id))
        elif is_stable and self._environment.workers():
            self.notes.append(
                f"the periodic task {schedule.id} goes on, although no worker has the application {application}:"
                f" if it is not needed, run dida schedule delete {schedule.id}"
            )
