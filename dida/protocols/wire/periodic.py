"""The periodic tasks of an application, as a worker finds them in its framework's settings."""

from __future__ import annotations

from msgspec import Struct

from dida.protocols.wire.durable import ChangeSchedule

PERIODIC_FORMAT = 6
"""The format that every scheduler needs, both for these schedules and for Celery's kind of crontab."""
_DECLARER = "beat_schedule of "
_IN_IMAGE = " (dida worker)"


class Periodic(Struct, frozen=True, omit_defaults=True):
    """An application that does not want its periodic tasks run still reports its name, so that they end."""

    application: str = ""
    """The module that has it."""
    schedules: tuple[ChangeSchedule, ...] = ()
    is_enabled: bool = False

    def declarer(self, is_image: bool) -> str:
        """Return the `declared_by` of its schedules. An image is the code of a `dida worker`."""
        return _DECLARER + self.application + (_IN_IMAGE if is_image else "")


def application_of(declared_by: str | None) -> str:
    """Return the application whose periodic task a schedule is; empty for any other schedule."""
    if not declared_by or not declared_by.startswith(_DECLARER):
        return ""
    return declared_by.removeprefix(_DECLARER).removesuffix(_IN_IMAGE)


def is_from_image(declared_by: str) -> bool:
    """Return True if a `dida worker` has declared a periodic task."""
    return declared_by.endswith(_IN_IMAGE)
