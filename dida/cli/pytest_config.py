"""The pytest configuration of a new project.

pytest reads only the nearest configuration, so a new file would hide one that exists in the directory or above it.
"""

from __future__ import annotations

import os
import tomllib
from pathlib import Path

PYTEST_INI = """# While this file exists, pytest ignores its settings in pyproject.toml. To use that file instead,
# add dida_connect = "test" under [tool.pytest.ini_options] there, and then delete this one.
[pytest]
# In tests, dida.connect() reaches the system of the dida_client fixture instead of your real one.
dida_connect = test
"""
_OWN_FILES = ("pytest.toml", ".pytest.toml", "pytest.ini", ".pytest.ini")
"""The names of pytest's own configuration files, which it uses even if they are empty."""
_SHARED_FILES = ("pyproject.toml", "tox.ini", "setup.cfg")


def has_pytest_config(folder: Path) -> bool:
    """Return True if pytest may find a configuration in `folder` or one of its parents.

    `folder` need not exist yet.
    """
    start = Path(os.path.realpath(folder))
    for directory in (start, *start.parents):
        if any(os.path.lexists(directory / name) for name in _OWN_FILES):
            return True
        if any(_may_have_section(directory / name) for name in _SHARED_FILES):
            return True
    return False


def _may_have_section(file: Path) -> bool:
    if not os.path.isfile(file):
        return False
    try:
        text = file.read_text(encoding="utf-8-sig", errors="replace")
        if file.suffix == ".toml":
            tools = tomllib.loads(text).get("tool")
            return isinstance(tools, dict) and "pytest" in tools
    except (OSError, tomllib.TOMLDecodeError):
        return True
    return any(line.startswith(("[pytest]", "[tool:pytest]")) for line in text.splitlines())
