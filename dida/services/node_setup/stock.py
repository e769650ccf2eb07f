"""Finds the operators and scripts that are bundled with DIDA, in the installed package or in a source tree."""

from __future__ import annotations

import os

import dida


def stock_folder(name: str) -> str:
    """Return the path of the folder `operators` or `pmscripts`.

    The current directory is searched first. Otherwise the copy that is bundled with DIDA is used.
    """
    if os.path.isdir(name):
        return name
    package = os.path.dirname(os.path.abspath(dida.__file__))
    installed = os.path.join(package, "stock", name)
    return installed if os.path.isdir(installed) else os.path.join(os.path.dirname(package), name)
