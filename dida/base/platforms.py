"""Handles the differences of Windows (for clients and tests only), free-threaded Python and DIDA's Docker image."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping

from dida.errors import UserError

try:
    import fcntl  # noqa: F401
except ImportError:
    WINDOWS = True
else:
    WINDOWS = sys.platform == "win32"

INHERIT_CONTEXT = "PYTHON_THREAD_INHERIT_CONTEXT"
EMPTY_THREAD_CONTEXTS = {INHERIT_CONTEXT: "0"}
"""Environment variables that make new threads start with an empty context, for every process that runs tasks.

Free-threaded Python otherwise copies the current context into each new thread, so a pool's thread would belong for ever
to the task that happened to start it.
"""
_GIVEN_INHERIT_CONTEXT = "_DIDA_GIVEN_INHERIT_CONTEXT"
"""The environment variable that tells a node that the user had enabled `INHERIT_CONTEXT`, which DIDA disables."""


def asks_to_inherit_contexts(variables: Mapping[str, str]) -> bool:
    """Return True if the user's environment asks for new threads to inherit the current context."""
    return "1" in (variables.get(INHERIT_CONTEXT), variables.get(_GIVEN_INHERIT_CONTEXT))


def node_environment(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables for a new node.

    `variables` is the environment of the process-creation service that starts the node.
    """
    environment = {**variables, **EMPTY_THREAD_CONTEXTS}  # a worker without [app] runs tasks itself
    if asks_to_inherit_contexts(variables):
        environment[_GIVEN_INHERIT_CONTEXT] = "1"
    return environment


def image_home_packages() -> str:
    """Return the directory in `~/.local` that DIDA's image appends to `sys.path`, or an empty string."""
    image = sys.modules.get("_dida_image")  # from tools/image, which only the Dockerfile installs
    return image.hidden_packages() if image else ""


def require_posix(what: str) -> None:
    """Raise UserError on Windows."""
    if WINDOWS:
        raise UserError(f"{what} does not run on Windows: run it in WSL (wsl --install), and connect to it from here")


def after_fork(callback: Callable[[], object]) -> None:
    """Call a function in every forked child, on platforms that can fork."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=callback)
