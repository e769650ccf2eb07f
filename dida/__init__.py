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
    from dida import aio, errors
    from dida.chains.records import StepMeta
    from dida.client.outcomes import Outcome, RunFailed
    from dida.client.sync import Client, Run, connect
    from dida.errors import DidaError, Error, InvalidValue, NonRetryable
    from dida.flows.api import Flow
    from dida.flows.definition import flow
    from dida.flows.errors import Cancelled, StepFailed
    from dida.functions.context import AsyncContext, Context
    from dida.functions.definition import Stop, operator
    from dida.functions.middleware import middleware
    from dida.functions.needs import Needs
    from dida.functions.resources import resource
    from dida.functions.state import AsyncState, State
    from dida.functions.storage import AsyncStorage, Storage
    from dida.functions.warnings import DidaWarning
    from dida.records import Change, Committed, Page, Record
    from dida.versions import Version

__all__ = [
    "AsyncContext",
    "AsyncState",
    "AsyncStorage",
    "Cancelled",
    "Change",
    "Client",
    "Committed",
    "Context",
    "DidaError",
    "DidaWarning",
    "Error",
    "Flow",
    "InvalidValue",
    "Needs",
    "NonRetryable",
    "Outcome",
    "Page",
    "Record",
    "Run",
    "RunFailed",
    "State",
    "StepFailed",
    "StepMeta",
    "Stop",
    "Storage",
    "Version",
    "aio",
    "connect",
    "errors",
    "flow",
    "middleware",
    "operator",
    "resource",
]
__version__ = "0.2.0"

_EXPORTS = {
    "functions.state": ("AsyncState", "State"),
    "client.outcomes": ("Outcome", "RunFailed"),
    "functions.storage": ("AsyncStorage", "Storage"),
    "client.sync": ("Client", "Run", "connect"),
    "chains.records": ("StepMeta",),
    "errors": ("DidaError", "Error", "InvalidValue", "NonRetryable"),
    "functions.context": ("AsyncContext", "Context"),
    "functions.definition": ("Stop", "operator"),
    "functions.middleware": ("middleware",),
    "functions.needs": ("Needs",),
    "flows.api": ("Flow",),
    "flows.definition": ("flow",),
    "flows.errors": ("Cancelled", "StepFailed"),
    "functions.resources": ("resource",),
    "functions.warnings": ("DidaWarning",),
    "records": ("Change", "Committed", "Page", "Record"),
    "versions": ("Version",),
}
"""Imported on first use, so that `import dida` stays fast."""

sys.meta_path.insert(0, MovedModules())  # first: a leftover __pycache__ directory would pass for an empty package


def __getattr__(name: str) -> Any:
    if name in ("aio", "errors"):
        return import_module(f"dida.{name}")
    for module, names in _EXPORTS.items():
        if name in names:
            return getattr(import_module(f"dida.{module}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
