"""Sends an application's periodic tasks, in place of `celery beat`.

The schedule of an entry runs a small operator, which sends the task through Celery's own scheduler. Routers,
serializers, signals, lazy arguments and whatever wraps `apply_entry` thus work as under beat, and no schedule stores a
task's arguments.
"""

from __future__ import annotations

import re
from datetime import datetime, timedelta
from typing import Any

from celery import signals
from celery.beat import ScheduleEntry, SchedulingError
from celery.schedules import crontab

from dida.base.adapters import PERIODIC_SENDER
from dida.celery.beat_failures import failure_to_send
from dida.celery.sending import sent_once
from dida.celery.timetable import Entry, entries_of, schedule_for, scheduler_class
from dida.client.sending.shared import test_client
from dida.functions.context import Context, link_of_context
from dida.functions.definition import Definition, is_sensitive
from dida.protocols.wire.periodic import TASK_KEY, Periodic, split_input


def application_name(setting: str) -> str:
    """Return the module in a `celery -A` value, which identifies the application."""
    return setting.partition(":")[0]


def _scheduler_for(app: Any) -> Any:
    """Return a subclass of the application's scheduler that needs no file, and sends one entry."""

    class Scheduler(scheduler_class(app)):  # type: ignore[misc]
        """A beat scheduler that retains the result or error of `apply_async`, which `apply_entry` only logs."""

        schedule: Any = None
        result: Any = None
        error: Exception | None = None
        hides_errors = False

        def apply_async(self, *args: Any, **kwargs: Any) -> Any:
            self.error = None
            try:
                self.result = super().apply_async(*args, **kwargs)
            except Exception as problem:
                self.error = problem
                if self.hides_errors:
                    raise SchedulingError("Couldn't apply a scheduled task that is sensitive") from None
                raise
            return self.result

    return Scheduler


class PeriodicSender:
    """An application's periodic tasks, and the operator that sends them. The constructor may raise UserError."""

    def __init__(self, app: Any, application: str) -> None:
        self._app = app
        self._scheduler_class = _scheduler_for(app)
        self._entries = {entry.schedule: entry for entry in entries_of(app, application)}
        self._unnamed = {entry.position: entry for entry in self._entries.values() if entry.position}

        def send_periodic_task(ctx: Context, schedule: str) -> str:
            """Send the task of an entry of beat_schedule, and return its id."""
            # The time of a backfill is long past, and so is a test's by Celery's clock, so the task would expire.
            is_for_now = test_client() is not None or link_of_context(ctx).is_backfill
            return self.send(schedule, str(ctx.uuid()), None if is_for_now else ctx.scheduled_at)

        self.operator = Definition(send_periodic_task, {"retries": 10, "timeout": 600})
        self.operator.name = PERIODIC_SENDER + re.sub(r"\W", "_", application)
        vars(send_periodic_task)["__dida__"] = self.operator
        schedules = (schedule_for(entry, self.operator.name) for _, entry in sorted(self._entries.items()))
        self.periodic = Periodic(application, tuple(schedules), is_enabled=True)

    def send(self, input: str, key: str, due: datetime | None) -> str:
        """Send the periodic task that `input` names, unless its starting deadline has passed.

        DIDA deduplicates the task by `key`. Return the task's id, or a status message if there is no id. Raises
        LookupError if this worker's `beat_schedule` lacks the entry, and SchedulingError if sending fails.
        """
        schedule, position = split_input(input)
        entry = self._entries.get(schedule) or self._unnamed.get(position)
        if entry is None:
            raise LookupError(
                f"the task of {schedule} was not sent, because beat_schedule lacks that entry on this worker:"
                " unless you have just removed it, give all workers the same code"
            )
        if due and self._is_too_late(entry.original, due):
            return "not sent: beat_cron_starting_deadline has passed"
        scheduler = self._scheduler_class(self._app, lazy=True)
        scheduler.schedule = {each.original.name: each.original for each in self._entries.values()}
        scheduler.hides_errors = self._may_be_sensitive(entry.original)
        due_entry = self._due_entry(entry, due, scheduler.hides_errors)
        with sent_once(TASK_KEY + key, is_canvas=False) as series, self._app.connection_for_write() as connection:
            try:
                scheduler.apply_entry(due_entry, producer=scheduler.Producer(connection, auto_declare=False))
            except Exception as problem:  # noqa: BLE001 - a wrapper has raised it, and it is reported below
                scheduler.error = problem
        if scheduler.error is not None:
            raise failure_to_send(entry.label, scheduler.error, scheduler.hides_errors)
        task_id = getattr(scheduler.result, "id", None)
        return str(task_id or ("sent" if series.sent else "not sent: the application has left this time out"))

    def _may_be_sensitive(self, entry: Any) -> bool:
        """Return True if an entry's task is sensitive or unknown here, or if its arguments name a sensitive task."""
        sensitive = [name for name, task in self._app.tasks.items() if is_sensitive(task)]
        call = repr((entry.task, entry.args, entry.kwargs)) if sensitive else ""
        return entry.task not in self._app.tasks or any(name in call for name in sensitive)

    def _due_entry(self, entry: Entry, due: datetime | None, hides_arguments: bool) -> Any:
        """Return a copy of a schedule entry, to be sent once.

        A copy is needed because sending modifies the entry, and several threads may send it at the same time.
        """
        original = entry.original
        options = dict(original.options)
        if "headers" in options:
            options["headers"] = dict(options["headers"] or {})
        expires = options.get("expires", getattr(self._app.tasks.get(original.task), "expires", None))
        if due and isinstance(expires, int | float):  # the wait for a worker counts, as it would in a broker
            options["expires"] = due + timedelta(seconds=expires)
        name = entry.label if hides_arguments else original.name
        return ScheduleEntry(**dict(original, name=name, kwargs=dict(original.kwargs), options=options))

    def _is_too_late(self, entry: Any, due: datetime) -> bool:
        deadline = self._app.conf.beat_cron_starting_deadline
        if deadline is None or not isinstance(entry.schedule, crontab):
            return False
        return bool((self._app.now() - due).total_seconds() > deadline)

    def warnings(self) -> list[str]:
        """Return warnings about entries with unknown tasks, and about `beat_init` receivers, which are never called."""
        found = [
            f"Celery: an entry of beat_schedule sends {entry.original.task}, which this application lacks"
            for entry in self._entries.values()
            if entry.original.task not in self._app.tasks
        ]
        modules = (getattr(each, "__module__", "") for each in signals.beat_init._live_receivers(None))
        if any(not module.startswith(("dida.", "celery.", "sentry_sdk.")) for module in modules):
            found.append("Celery: with beat = true, the receivers of beat_init are not called: use worker_init")
        return found
