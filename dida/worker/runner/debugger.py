"""Keeps `breakpoint()` working after the user has quit an earlier debugger session in the same process."""

from __future__ import annotations

import sys


def reset_debugger() -> None:
    """Discard the debugger instance that pdb would reuse.

    Once the user has quit that instance, it would silently skip every later `breakpoint()`.
    """
    if pdb := sys.modules.get("pdb"):
        pdb.Pdb._last_pdb_instance = None  # there is no public way
