"""DIDA: chains of Python operators over replicated, versioned storage.

    import dida

    with dida.connect("localhost:2000") as d:
        print(d.run("23", ["AddOperator"]).result(timeout=10).output)

`dida.aio` has the same for asyncio. docs/explanation/architecture.md explains the packages.
"""

from __future__ import annotations

import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

from dida.compat import MovedModules

if TYPE_CHECKING:
    from dida import aio
    from dida.client.sync import connect

__all__ = ["aio", "connect"]
__version__ = "0.1.0"

sys.meta_path.insert(0, MovedModules())  # first: a leftover __pycache__ directory would pass for an empty package


def __getattr__(name: str) -> Any:
    if name == "connect":
        return import_module("dida.client.sync").connect
    if name == "aio":
        return import_module("dida.aio")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
