"""The notes of `dida check` about the changes since release 0.13.0 that affect a project."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from msgspec import structs

from dida.client.admin.declared import Declared
from dida.client.deploying.shipping import FolderFiles
from dida.errors import BadRequest
from dida.machine.project.access import overriding_setting
from dida.machine.project.config import Project
from dida.machine.project.files import StateFolder
from dida.machine.project.last_start import default_data
from dida.machine.project.membership import defaults_to_majority
from dida.protocols.wire.app import RULES
from dida.protocols.wire.deployments import Manifest

MAX_NAMED_TASKS = 5
_JSON_SCALAR = re.compile(r"-?(0|[1-9]\d*)(\.\d+)?([eE][-+]?\d+)?|true|false")


def upgrade_notes(project: Project, root: Path, declared: Declared, found: Manifest) -> list[str]:
    """Return the notes for the project in `root`. There are none unless it comes from an earlier release."""
    if not _is_from_earlier_release(project, root):
        return []

    notes = [
        *_settings(project, root),
        *_frameworks(project),
        *_schedules(declared),
        *_queued_tasks(found),
        *_exclusions(project, root),
    ]
    return [*notes, "this project comes from an earlier release: read the upgrade notes for the other changes"]


def _is_from_earlier_release(project: Project, root: Path) -> bool:
    """Return True if the project has `defaults`, or was last started by a release that did not record its ports."""
    state = StateFolder.of_project(root)
    if state.ports.exists():
        return False
    if project.app and project.app.defaults:
        return True
    return state.logs.is_dir() and not state.membership.is_dir()  # a cluster's machine never records its ports


def _settings(project: Project, root: Path) -> Iterator[str]:
    level = project.app.defaults if project.app else ""
    if level != RULES and project.access is None and not overriding_setting(project):
        yield "other local accounts now need a role: if your web server runs under one, list it in [access]"

    data = project.data or default_data(StateFolder.of_project(root).path, in_cluster=False)
    if not project.data and project.cluster is None:
        yield f"dida up now keeps records and runs in {data}: for an empty system at each start, use --memory"

    if project.app and project.app.django:
        yield 'a Django task now waits for its transaction to commit: to send at once, set "enqueue_on_commit": False'

    had_majority = level == RULES and project.data
    if not had_majority and defaults_to_majority(structs.replace(project, data=data)):
        yield 'the storage now needs a majority of its nodes: keep that many running, or set membership = "available"'

    if level not in ("0.7", RULES) and "drain" not in project.worker:
        yield "a stop now waits up to an hour for running tasks: to wait less, set drain in [worker]"


def _frameworks(project: Project) -> Iterator[str]:
    app = project.app
    if app is None or app.defaults not in ("", "0.5"):
        return

    if app.django:
        yield "a Django task no longer has a time limit of 30 seconds: give those that could hang a timeout"
    if app.celery:
        yield "a revoked or expired Celery task no longer calls its errbacks: clean up in a receiver of task_revoked"
        yield "errors in a Celery task's throws now count as expected: to see them in dida failures, add --expected"
        yield "Celery's bootsteps now run if they need only the worker's timer: remove those that should not"


def _schedules(declared: Declared) -> Iterator[str]:
    for name, settings in declared.schedules.items():
        schedule, value = declared.schedule(name), settings["input"]
        if schedule.catch_up == "all" and schedule.overlap == "skip":
            yield f'the schedule {name} now runs every missed time: if one run is enough, set catch-up = "last"'
        if isinstance(value, str) and _JSON_SCALAR.fullmatch(value):
            advice = f"unless you mean a string, write input = {value}"
            yield f"the input of the schedule {name} now stays a string if its parameter accepts one: {advice}"


def _queued_tasks(found: Manifest) -> Iterator[str]:
    tasks = sorted(name for name, spec in found.specs.items() if spec.queue and not spec.needs_ledger)
    if tasks:
        names = ", ".join(tasks[:MAX_NAMED_TASKS]) + (" and others" if len(tasks) > MAX_NAMED_TASKS else "")
        yield f"calls of {names} now wait in the task's queue, also from d.call: to skip it, pass durable=False"


def _exclusions(project: Project, root: Path) -> Iterator[str]:
    folder = root / Path(project.operators or "operators").expanduser()
    if project.app is None and folder.is_dir():
        with suppress(BadRequest):  # dida deploy reports it
            yield from (f"in dida deploy, {text}" for text in FolderFiles(folder).warnings())
