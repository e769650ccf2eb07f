"""What differs on Windows, where clients and tests run but nodes do not, and on free-threaded Python."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable

from dida.errors import UserError

try:
    import fcntl  # noqa: F401
except ImportError:
    WINDOWS = True
else:
    WINDOWS = sys.platform == "win32"

EMPTY_THREAD_CONTEXTS = {"PYTHON_THREAD_INHERIT_CONTEXT": "0"}
"""The environment of every process that runs tasks. Free-threaded Python otherwise copies the current context into each
new thread, so a pool's thread would belong for ever to the task that happened to start it."""


def require_posix(what: str) -> None:
    """Raise UserError on Windows."""
    if WINDOWS:
        raise UserError(f"{what} does not run on Windows: run it in WSL (wsl --install), and connect to it from here")


def after_fork(callback: Callable[[], object]) -> None:
    """Call a function in every forked child, on platforms that can fork."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=callback)
