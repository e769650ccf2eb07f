"""Stops `celery beat` if DIDA already sends the application's periodic tasks, so that none is sent twice."""

from __future__ import annotations

import sys
from contextlib import suppress
from pathlib import Path
from traceback import walk_stack
from typing import Any

from celery import signals
from celery.exceptions import ImproperlyConfigured
from kombu.exceptions import OperationalError

from dida.celery.client import SCHEME, broker_of, connected
from dida.celery.outbox import Beat
from dida.client.lowlevel import declared_schedules
from dida.errors import UserError
from dida.machine.project.files import CONFIG
from dida.protocols.wire.periodic import application_of

REFUSAL = (
    "DIDA sends this application's periodic tasks, so celery beat would send each one twice:"
    f" do not start it, or remove beat = true from [app] in {CONFIG}"
)


def refuse_beat(sender: Any, **details: Any) -> None:
    """Handle `beat_init`: exit if DIDA already sends the periodic tasks.

    It raises SystemExit, because Celery would only log any other exception.
    """
    if _would_send_twice(getattr(sender, "app", None)):
        raise SystemExit(REFUSAL)


def notice_beat() -> None:
    """Check the call stack to find out whether this process is `celery beat`.

    If it is, and DIDA already sends the periodic tasks, raise ImproperlyConfigured. The `beat_init` signal is not
    enough, because `celery beat --quiet` imports the transport only after that signal.
    """
    beat = sys.modules.get("celery.beat")
    if beat is None or Beat.is_running:
        return
    for frame, _ in walk_stack(sys._getframe()):
        if frame.f_code is beat.Service.start.__code__:
            if _would_send_twice(frame.f_locals["self"].app):
                raise ImproperlyConfigured(REFUSAL)  # by now, beat takes SystemExit for a normal end
            Beat.on_start()
            return


def _would_send_twice(app: Any) -> bool:
    if app is None or SCHEME not in str(app.conf.broker_write_url):
        return False
    return _is_set_in_project() or _is_set_in_system(app)


def _is_set_in_project() -> bool:
    from dida.machine.project.config import project_around  # slow to import, and only beat needs it

    with suppress(UserError):  # `dida check` reports a broken file
        settings = project_around(Path.cwd()).app
        return bool(settings and settings.beat and settings.celery.partition(":")[0] in sys.modules)
    return False


def _is_set_in_system(app: Any) -> bool:
    """Return True if DIDA already has schedules for an application that this process has imported.

    This asks the running system, because the container of `celery beat` may lack dida.toml. If the request fails, the
    result is False.
    """
    with suppress(OperationalError, UserError), connected(broker_of(app), "look for periodic tasks") as client:
        return any(application_of(each.declared_by) in sys.modules for each in declared_schedules(client))
    return False


signals.beat_init.connect(refuse_beat)
