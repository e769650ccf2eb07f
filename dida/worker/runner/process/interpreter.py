"""The command line of a child process that imports users' code."""

from __future__ import annotations

import os
import sys

import dida

_PACKAGE_PARENT_DIRECTORY = os.path.dirname(os.path.dirname(os.path.abspath(dida.__file__)))
"""The directory that contains the running `dida` package."""


def python_command(python: str, module: str, title: str = "", function: str = "main") -> list[str]:
    """Return the command line that calls `function` of `module` in a new Python process.

    An empty `python` selects the current interpreter. The `title` shows in `ps`, but not in `sys.argv`, which users'
    code may parse.

    The working directory is left out of `sys.path`, so that its files cannot shadow deployed ones. Garbage collection
    is off while `module` is imported, which saves a tenth of the import time.
    """
    code = (
        f"import gc, sys; gc.disable(); sys.path.append(sys.argv.pop(1)); import {module} as it; sys.path.pop(); "
        f"gc.freeze(); gc.enable(); it.{function}()"
    )
    return [python or sys.executable, "-P", "-c", f"{code}  # {title}" if title else code, _PACKAGE_PARENT_DIRECTORY]
