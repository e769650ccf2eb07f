"""Takes the place of `celery beat`.

The schedule of an entry runs a small operator, which sends the task with Celery's own code. Routers, serializers,
signals and lazy arguments thus work as under beat, and no schedule stores a task's arguments.
"""

from __future__ import annotations

import re
from copy import copy
from datetime import datetime, timedelta
from typing import Any

from celery import signals
from celery.beat import Scheduler
from celery.schedules import crontab

from dida.base.adapters import PERIODIC_SENDER
from dida.celery.sending import sent_once
from dida.celery.timetable import entries_of, schedule_for, schedule_name
from dida.functions.context import Context
from dida.functions.definition import Definition
from dida.protocols.wire.periodic import Periodic


def application_name(setting: str) -> str:
    """Return what identifies an application among others, given its name as for `celery -A`."""
    return setting.partition(":")[0]


class PeriodicSender:
    """The periodic tasks of one application, and the operator that sends them. Creating it raises UserError."""

    def __init__(self, app: Any, application: str) -> None:
        self._app = app
        self._entries = {schedule_name(application, entry): entry for entry in entries_of(app)}

        def send_periodic_task(ctx: Context, schedule: str) -> str:
            """Send the task of an entry of beat_schedule, and return its id."""
            return self.send(schedule, str(ctx.uuid()), ctx.scheduled_at)

        self.operator = Definition(send_periodic_task, {"retries": 10, "timeout": 600})
        self.operator.name = PERIODIC_SENDER + re.sub(r"\W", "_", application)
        vars(send_periodic_task)["__dida__"] = self.operator
        schedules = (schedule_for(entry, name, self.operator.name) for name, entry in sorted(self._entries.items()))
        self.periodic = Periodic(application, tuple(schedules), is_enabled=True)

    def send(self, schedule: str, key: str, due: datetime | None) -> str:
        """Send a schedule's task, at most once for each key. Return its id, or why the settings skip this time.

        Raises LookupError if this version of the code lacks the entry.
        """
        if schedule not in self._entries:
            raise LookupError(
                f"the task of {schedule} was not sent, because beat_schedule lacks that entry on this worker:"
                " unless you have just removed it, give all workers the same code"
            )
        entry = copy(self._entries[schedule])
        if due and self._is_too_late(entry, due):
            return "not sent: beat_cron_starting_deadline has passed"
        entry.options = dict(entry.options)
        if "headers" in entry.options:  # sending adds to them
            entry.options["headers"] = dict(entry.options["headers"] or {})
        expires = entry.options.get("expires", getattr(self._app.tasks.get(entry.task), "expires", None))
        if due and isinstance(expires, int | float):  # the wait for a worker counts, as it would in a broker
            entry.options["expires"] = due + timedelta(seconds=expires)
        with sent_once(f"beat/{key}"):
            result = Scheduler(self._app, lazy=True).apply_async(entry, advance=False)
        return str(getattr(result, "id", ""))

    def _is_too_late(self, entry: Any, due: datetime) -> bool:
        deadline = self._app.conf.beat_cron_starting_deadline
        if deadline is None or not isinstance(entry.schedule, crontab):
            return False
        return bool((self._app.now() - due).total_seconds() > deadline)

    def warnings(self) -> list[str]:
        """Return what the entries and the receivers of beat's signal ask for in vain."""
        found = [
            f"Celery: an entry of beat_schedule sends {entry.task}, which this application lacks"
            for entry in self._entries.values()
            if entry.task not in self._app.tasks
        ]
        modules = (getattr(each, "__module__", "") for each in signals.beat_init._live_receivers(None))
        if any(not module.startswith(("dida.", "celery.", "sentry_sdk.")) for module in modules):
            found.append("Celery: with beat = true, the receivers of beat_init are not called: use worker_init")
        return found
