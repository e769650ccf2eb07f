"""The behaviour that `defaults` in `[app]` selects.

A release never changes what an existing project does. Where an older default was wrong, a project gets the better one
by naming the release that brought it. Every such difference is a field here, and a row in the upgrade notes.
"""

from __future__ import annotations

from typing import Protocol

from msgspec import Struct
from msgspec.structs import replace

from dida.protocols.wire.stops import BY_DEFAULTS, Awaited


class Settings(Protocol):
    """The settings in `[app]` of `dida.toml` that this module reads."""

    @property
    def defaults(self) -> str: ...
    @property
    def django(self) -> str: ...
    @property
    def celery(self) -> str: ...


class Defaults(Struct, frozen=True):
    """The flags for behaviour that has changed between releases. All are False if a project names no release."""

    atomic_sends_are_refused: bool = False
    calls_arrive_as_written: bool = False
    celery_bootsteps_run: bool = False
    celery_rate_limits_apply: bool = False
    celery_throws_are_expected: bool = False
    django_tasks_have_no_time_limit: bool = False
    no_fallback_to_default_port: bool = False
    other_accounts_are_refused: bool = False
    retries_begin_after_a_second: bool = False
    revocation_calls_no_errbacks: bool = False
    schedules_end_with_their_table: bool = False
    stop_honours_drain: bool = False
    stop_waits_for_tasks: bool = False
    storage_needs_majority: bool = False


def _with_stop(name: str, defaults: Defaults) -> Defaults:
    stop = BY_DEFAULTS[name]
    honours_drain = stop.awaited is not Awaited.NONE
    return replace(defaults, stop_honours_drain=honours_drain, stop_waits_for_tasks=stop.waits_for_tasks)


_SINCE_0_6 = Defaults(
    celery_bootsteps_run=True,
    celery_rate_limits_apply=True,
    celery_throws_are_expected=True,
    django_tasks_have_no_time_limit=True,
    revocation_calls_no_errbacks=True,
    schedules_end_with_their_table=True,
)
_SINCE_0_7 = replace(_SINCE_0_6, no_fallback_to_default_port=True)
_SINCE_0_8 = replace(
    _SINCE_0_7,
    atomic_sends_are_refused=True,
    calls_arrive_as_written=True,
    other_accounts_are_refused=True,
    retries_begin_after_a_second=True,
    storage_needs_majority=True,
)
LATEST = "0.8"
"""The newest value of `defaults`, which `dida init` writes."""
SET_LATEST = f'set defaults = "{LATEST}" under [app] in dida.toml'
_WITHOUT_STOPS = {
    "0.5": Defaults(),
    "0.6": _SINCE_0_6,
    "0.7": _SINCE_0_7,
    "0.8": _SINCE_0_8,
}
RELEASES = {name: _with_stop(name, defaults) for name, defaults in _WITHOUT_STOPS.items()}
OLD_WORKERS = "workers of release 0.5.0 or earlier ignore defaults in [app]: upgrade {}"


def release(name: str) -> Defaults:
    """Return the behaviour that a value of `defaults` selects."""
    return RELEASES.get(name, Defaults())


def defaults_of(app: Settings | None) -> Defaults:
    """Return the behaviour that an application has chosen. A plain operators folder has no `app`."""
    return release(app.defaults if app else "")


def what_would_change(app: Settings, has_schedules: bool, drains_alone: bool) -> list[str]:
    """Return some of the changes that switching to the latest `defaults` would bring to a project.

    Each item is a clause that can follow the words "so that" in a message. `drains_alone` is True if the project runs
    on one machine, and has durable runs that a stop would wait for.
    """
    now = defaults_of(app)
    changes = []
    if app.django and not now.django_tasks_have_no_time_limit:
        changes.append("Django's tasks have no time limit unless you set one")
    if app.celery and not now.revocation_calls_no_errbacks:
        changes.append("a revoked or expired task calls no errbacks")
    if app.celery and not now.celery_rate_limits_apply:
        changes.append("a task's rate_limit is enforced")
    if app.celery and not now.celery_throws_are_expected:
        changes.append("an error in a task's throws counts as expected")
    if has_schedules and not now.schedules_end_with_their_table:
        changes.append("a schedule ends when you remove its table")
    if drains_alone and not now.stop_honours_drain:
        changes.append("running tasks may finish when the system stops")
    if drains_alone or app.django or app.celery:
        if not now.stop_waits_for_tasks:
            changes.append("a stop waits an hour for running tasks unless you set drain")
        if not now.no_fallback_to_default_port:
            changes.append("commands and senders do not try port 2000 while this project's system is stopped")
    return changes
