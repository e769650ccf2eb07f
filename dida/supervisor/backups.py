"""Makes the backups that a `[backup]` table asks for, in a thread of `dida up`.

The nominal times are the multiples of `every`. The server whose scheduler leads makes the backup, and the destination
itself says whether that of the current time exists. Every server watches the destination, and records what it sees.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from msgspec import json, structs

from dida.addresses import Address
from dida.backup.creation import Creation, is_made
from dida.backup.progress import Progress
from dida.backup.pruning import prune
from dida.backup.repository import Repository
from dida.backup.source import Source
from dida.client.sockets import Connections
from dida.cluster.folder import MachineFolder
from dida.cluster.generations import generation_of
from dida.errors import DidaError, UserError, plain
from dida.pcs.backups import SCHEDULE_STATE, ScheduleState, schedule_state, system_name
from dida.project.config import CONFIG, Backup, Project, load
from dida.project.locate import MEMBERSHIP, SystemState
from dida.protocols.clock import monotonic, sleep, time_of_day
from dida.security.client import Access
from dida.security.files import write
from dida.wire.messages import Status
from dida.wire.settings import parse_duration

MAX_RETRY_PAUSE = 60.0
MIN_LATENESS = 10.0
"""Seconds by which a backup may always be late, which is enough for a failover."""
MAX_CLOCK_LEAD = 300.0
"""A backup that is dated more seconds ahead was made by a wrong clock, and does not count as recent."""


class Plan(NamedTuple):
    """A valid `[backup]` table, with `every` in seconds."""

    to: str
    every: float
    keep: int


def plan_of(table: Backup, in_cluster: bool, file: str = CONFIG) -> Plan:
    """Check a `[backup]` table without using its destination. Raises UserError."""
    try:
        Repository(table.to)
        every = parse_duration(str(table.every), "every")
    except DidaError as problem:
        raise UserError(f"{file} [backup]: {problem.words[0]}") from None
    if not 1 <= every <= 365 * 86_400:
        raise UserError(f"{file} [backup]: invalid every: choose a time from 1s to 365d")
    if in_cluster and "://" not in table.to and not os.path.isabs(table.to):
        raise UserError(
            f"{file} [backup]: in a cluster, to must be a bucket or the absolute path of a shared directory"
        )
    return Plan(table.to, every, table.keep)


def current_plan(folder: Path) -> Plan | None:
    """Return the plan of the project with that `.dida`. A server without `[cluster]` has the one it joined with."""
    return _project_plan(folder, load(folder.parent / CONFIG, Project))


def _project_plan(folder: Path, project: Project) -> Plan | None:
    machine = MachineFolder(folder / MEMBERSHIP).read()
    table = project.backup
    if table is None and project.cluster is None and machine and "backup" in machine.settings.defaults:
        table = Backup(**machine.settings.defaults["backup"])
    if table is None or table.to in generation_of(folder).paused_backups:
        return None
    return plan_of(table, machine is not None)


def _content(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""


class Schedule:
    """`folder` is the project's `.dida`, and `report` prints a line."""

    def __init__(self, folder: Path, system: SystemState, passphrase: str, report: Callable[[str], None]) -> None:
        self._folder = folder
        self._system = system
        self._passphrase = passphrase
        self._report = report
        self._parsed: tuple[bytes, Project] | None = None
        """The content of `dida.toml` when it was last parsed, and the result."""
        self._plan: Plan | None = None
        self._done: tuple[Plan, float] | None = None
        self._retry: tuple[Plan | None, float] = None, 0.0

    def run(self) -> None:
        """Follow `dida.toml` until the process ends."""
        while True:
            with suppress(DidaError, OSError):  # the file is being edited, so the last plan holds
                self._plan = _project_plan(self._folder, self._project())
            with suppress(DidaError, OSError):  # the state cannot be saved, so the backup will become overdue
                self.tick(self._plan, time_of_day())
            sleep(1)

    def _project(self) -> Project:
        """Return the settings in `dida.toml`, which is parsed only if it has changed."""
        path = self._folder.parent / CONFIG
        content = _content(path)
        if self._parsed is not None and self._parsed[0] == content:
            return self._parsed[1]
        project = load(path, Project)
        if _content(path) == content:  # otherwise it was being saved meanwhile
            self._parsed = content, project
        return project

    def tick(self, plan: Plan | None, now: float) -> None:
        """Make the backup of the current nominal time, if that is missing and is this machine's task."""
        if plan is None:
            (self._folder / SCHEDULE_STATE).unlink(missing_ok=True)
            self._done = None
            return
        due = now // plan.every * plan.every
        if self._done == (plan, due) or (plan == self._retry[0] and monotonic() < self._retry[1]):
            return
        known = schedule_state(self._folder)
        if known is None or known.to != plan.to:
            known = ScheduleState(plan.to, now, 0.0)
        allowed = plan.every + max(plan.every / 2, MIN_LATENESS)
        state = structs.replace(known, since=min(known.since, now), allowed=allowed)
        self._save(state)
        try:
            repository = Repository(plan.to)
            repository.prepare()
            if state.has_backups and not repository.names():
                self._report(f"backup   the earlier backups have vanished from {plan.to}: check that it is mounted")
                state = structs.replace(state, has_backups=False)
            newest = self._attempt(repository, plan, due, now)
            state = structs.replace(state, since=max(state.since, newest), problem="", has_backups=bool(newest))
        except Exception as caught:  # noqa: BLE001 - later backups must still be tried
            problem = plain(caught) if isinstance(caught, DidaError) else repr(caught)
            if problem != state.problem:
                self._report(f"backup   failed, and will be tried again: {problem}")
            state = structs.replace(state, problem=problem)
        if self._done != (plan, due):
            self._retry = plan, monotonic() + min(plan.every / 10, MAX_RETRY_PAUSE)
        self._save(state)

    def _save(self, state: ScheduleState) -> None:
        if state != schedule_state(self._folder):
            write(self._folder / SCHEDULE_STATE, json.encode(state), 0o600)

    def _attempt(self, repository: Repository, plan: Plan, due: float, now: float) -> float:
        """Return the time of the system's newest backup, or 0."""
        name = system_name(self._folder)
        if is_made(repository, name, due):
            self._done = plan, due
        else:
            with closing(Connections(Access.given(self._system.tls) if self._system.tls else Access())) as connections:
                source = Source(connections, self._system.urls)
                if self._is_responsible(source, plan):
                    creation = Creation(source, repository, Progress())
                    manifest = creation.run(self._passphrase, due)
                    for line in (f"{manifest.name} is saved in {plan.to}", *creation.warnings):
                        self._report(f"backup   {line}")
                    try:
                        prune(repository, name, plan.keep)
                    except DidaError as problem:
                        self._report(f"backup   the space of old backups cannot be freed: {plain(problem)}")
                    self._done = plan, due
                    return manifest.time
        times = (it.time for it in repository.newest_first() if it.setup.system == name)
        return next((time for time in times if time < now + MAX_CLOCK_LEAD), 0.0)

    def _is_responsible(self, source: Source, plan: Plan) -> bool:
        """Return True on the leader's machine. If that lacks this plan, the first machine that has it stands in."""
        leader = source.leader()
        statuses = source.ask_all(source.nodes["pcs"], Status())
        hosts = [node.host for node, status in statuses.items() if status.get("backup_to") == plan.to]
        chosen = leader.host if leader and leader.host in hosts else min(hosts, default="")
        return chosen == Address.parse(self._system.pcs).host
