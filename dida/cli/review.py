"""What `dida check`, `dida up` and `dida restart` say about settings that are well-formed but probably mistaken."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from dida.cli.output import warn
from dida.client.project import Project, located, looks_like_no_directory
from dida.errors import UserError
from dida.wire.app import APP


def review(project: Project, config: Path) -> None:
    """Print notes and warnings about a project. Raises UserError if its `blobs` cannot be what was meant."""
    blobs = project.blobs or ""
    if looks_like_no_directory(blobs) and not (blobs.startswith("s3://") and "$" not in blobs):
        if "://" in blobs or not os.path.isdir(config.parent / os.path.expanduser(blobs)):
            advice = "write a directory or s3://BUCKET/PREFIX, without variables"
            raise UserError(f"{config}: invalid blobs: {advice}")
        _warn_of_directory("blobs", config)  # an earlier release has stored blobs there
    if looks_like_no_directory(project.data or ""):
        _warn_of_directory("data", config)
    if project.app and project.app.env_file:
        with suppress(UserError):  # the import reports it
            _review_env_file(project.app.env_file, config)


def _warn_of_directory(setting: str, config: Path) -> None:
    warn(f"warning: {config}: {setting} is taken for a directory of exactly that name, not for a URL or a variable")


def _review_env_file(name: str, config: Path) -> None:
    from dida.runner.code.env_file import EnvFile

    file = EnvFile(str(config.parent), name)
    if not file.exists:
        note = f"{APP} env-file: there is no file {name}, so the code gets only the variables of the environment"
        warn(f"note: {located(note, str(config))}")
    for text in file.differences():
        warn(f"warning: {text}")
