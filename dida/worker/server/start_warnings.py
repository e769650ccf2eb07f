"""The warnings that a worker logs at startup about its tasks' Python environment."""

from __future__ import annotations

import os

from dida.base.platforms import INHERIT_CONTEXT, asks_to_inherit_contexts, image_home_packages
from dida.errors import UserError
from dida.worker.server.own_app import AppOrigin


def start_warnings(origin: AppOrigin | None) -> list[str]:
    """Return the warnings for a worker with this application."""
    warnings = []
    if asks_to_inherit_contexts(os.environ) or asks_to_inherit_contexts(_env_file_variables(origin)):
        warnings.append(
            f"{INHERIT_CONTEXT}=1 is overridden in the processes that DIDA starts, because sends from a thread pool"
            " could be lost: set it to 0, and pass context=contextvars.copy_context() to the threads that need it"
        )
    if directory := image_home_packages():
        warnings.append(
            f"{directory} exists, but the image's own packages take precedence over it:"
            " install its libraries with pip when you build your image"
        )
    return warnings


def _env_file_variables(origin: AppOrigin | None) -> dict[str, str]:
    if origin is None or not origin.app.env_file:
        return {}
    from dida.worker.runner.code.env_file import EnvFile  # other workers need not import python-dotenv

    try:
        return EnvFile(origin.directory, origin.app.env_file).variables()
    except UserError:  # the start of a runner reports it
        return {}
