"""Takes the stack trace of a running attempt, on request. It reads code and line numbers, never a variable."""

from __future__ import annotations

import gc
import sys
import traceback
from itertools import dropwhile
from threading import Lock
from types import FrameType
from typing import Any

from dida.base.adapters import CALLING_MODULES
from dida.functions.texts import MAX_TRACE, bounded

MAX_STACK_LENGTH = MAX_TRACE - 1000
"""The most characters of a stack. It leaves room for the other lines of a traceback."""
_CALLERS = ("dida.worker.runner", "dida.functions", "contextlib", *CALLING_MODULES)
"""The modules whose frames lie between the start of an attempt and the user's code."""
_collector_lock = Lock()
_ENTRY_MODULES = ("dida.worker.runner.attempt", "dida.worker.runner.single")


def stack_text(thread: int | None, task: Any, coroutine: Any) -> str:
    """Return the stack trace of a running attempt as text. Any thread may call this.

    The frames come from the asyncio `task` if there is one. Otherwise they come from `coroutine`, or finally `thread`.
    """
    if task is not None:
        frames = frames_of_task(task, thread)
    elif coroutine is not None:
        frames = _frames_of_coroutine(coroutine, thread)
    else:
        frames = _frames_of_thread(thread)

    entrance = max((at for at, frame in enumerate(frames) if module_of(frame) in _ENTRY_MODULES), default=0)
    own = list(dropwhile(lambda frame: module_of(frame).startswith(_CALLERS), frames[entrance:]))
    places = ((frame, frame.f_lineno or 0) for frame in own or frames)
    return bounded("".join(traceback.StackSummary.extract(places).format()).rstrip(), MAX_STACK_LENGTH)


def module_of(frame: FrameType) -> str:
    """Return the name of the module that a frame's code is in."""
    return str(frame.f_globals.get("__name__", ""))


def frames_of_task(task: Any, thread: int | None) -> list[FrameType]:
    """Return the frames of an asyncio task, outermost first, followed by those of one chain of tasks that it awaits."""
    from dida.worker.runner.awaited_tasks import awaited_chain  # an isolated process need not import asyncio

    return [frame for each in awaited_chain(task) for frame in _frames_of_coroutine(each.get_coro(), thread)]


def current_frames() -> dict[int, FrameType]:
    """Return each thread's innermost frame, as `sys._current_frames` does.

    On Python 3.11, garbage collection is disabled during the call. A collection could deadlock on the lock of the
    interpreter's thread list (https://github.com/python/cpython/issues/106883).
    """
    if sys.version_info >= (3, 12):
        return sys._current_frames()
    with _collector_lock:
        was_enabled = gc.isenabled()
        gc.disable()
        try:
            return sys._current_frames()
        finally:
            if was_enabled:
                gc.enable()


def _frames_of_thread(thread: int | None) -> list[FrameType]:
    innermost = current_frames().get(thread or 0)
    if innermost is None:
        return []
    return [frame for frame, _ in traceback.walk_stack(innermost)][::-1]


def _frames_of_coroutine(coroutine: Any, thread: int | None) -> list[FrameType]:
    if getattr(coroutine, "cr_running", False):  # it awaits nothing, so only its thread knows where it is
        running = _frames_of_thread(thread)
        if (first := coroutine.cr_frame) in running:
            return running[running.index(first) :]

    frames = []
    while frame := getattr(coroutine, "cr_frame", None) or getattr(coroutine, "gi_frame", None):
        frames.append(frame)
        coroutine = getattr(coroutine, "cr_await", None) or getattr(coroutine, "gi_yieldfrom", None)
    return frames
