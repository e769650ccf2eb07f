"""Keeps `~/.local` importable in DIDA's image, whose `PYTHONUSERBASE` hides it.

The Dockerfile installs this module and the `.pth` file that calls it. Every Python process in the image runs it, so it
imports no DIDA. Unlike a `sitecustomize`, it cannot clash with one that a derived image brings.
"""

import os
import site
import sys

HOME_PACKAGES = os.path.abspath(
    os.path.expanduser(f"~/.local/lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages")
)


def hidden_packages() -> str:
    """Return the existing directory that `PYTHONUSERBASE` hides, or an empty string."""
    if not site.ENABLE_USER_SITE or os.path.abspath(site.getusersitepackages()) == HOME_PACKAGES:
        return ""
    return HOME_PACKAGES if os.path.isdir(HOME_PACKAGES) else ""


def add_home_packages() -> None:
    """Append it to `sys.path`. It may be in a volume, whose old packages must not shadow those of a new image."""
    if directory := hidden_packages():
        site.addsitedir(directory)
