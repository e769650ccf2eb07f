"""Leads a debugger to the frames in which a step has raised its exception."""

from __future__ import annotations

import sysconfig
from collections import deque
from pathlib import PurePath
from traceback import walk_tb
from types import TracebackType

from dida.client.outcomes import RunFailed
from dida.functions.exception_groups import leaves
from dida.functions.texts import raised
from dida.worker.runner.code.packages import PREFIX

MAX_REMEMBERED_ERRORS = 100


class StepErrors:
    """Remembers the most recent exceptions raised by steps.

    Nothing is stored until `collect` is called, because an exception keeps its stack frames alive.
    """

    def __init__(self) -> None:
        self._errors: deque[BaseException] = deque(maxlen=0)

    def collect(self) -> None:
        """Forget the exceptions so far, and keep those that follow."""
        self._errors = deque(maxlen=MAX_REMEMBERED_ERRORS)

    def add(self, error: BaseException) -> None:
        """Record the exception that has failed an attempt."""
        self._errors.append(error)

    def behind(self, reported: BaseException) -> BaseException | None:
        """Return the most recent exception of a step whose text matches `reported`, or None if there is none.

        `reported` is either a `RunFailed`, or a copy of the exception that a result backend has raised.
        """
        for error in reversed(self._errors):
            described = raised(error)
            if isinstance(reported, RunFailed):
                is_quoted = any(each.text in reported.reason for each in (described, described.without_end()))
                if is_quoted and (described.coded or described.kind in reported.reason):
                    return error
            elif raised(reported).reason == described.reason:
                return error
        return None


step_errors = StepErrors()


def library_depth(frames: TracebackType | None) -> int:
    """Count the library frames at the end of a traceback. Return 0 if it has no application frame."""
    files = [frame.f_code.co_filename for frame, _ in walk_tb(frames)]
    return next((depth for depth, file in enumerate(reversed(files)) if not _is_library(file)), 0)


def _is_library(file: str) -> bool:
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(PurePath(file).parts)
    return is_installed or file.startswith(("<", sysconfig.get_path("stdlib")))


def user_traceback(error: BaseException, skip_last: int = 0) -> TracebackType | None:
    """Return an exception's traceback without DIDA's own frames.

    For an exception group, the traceback of its first exception is used.
    """
    entries = []
    entry = leaves(error)[0].__traceback__
    while entry is not None:
        module = str(entry.tb_frame.f_globals.get("__name__"))
        if not module.startswith("dida.") or module.startswith(PREFIX):
            entries.append(entry)
        entry = entry.tb_next
    result = None
    for each in reversed(entries[: len(entries) - skip_last]):
        result = TracebackType(result, each.tb_frame, each.tb_lasti, each.tb_lineno)
    return result
