"""The registry of the adapters that turn another framework's tasks into operators.

Adapters belong to the top layer, and their frameworks are optional. The core therefore finds them only here, and uses
them only through `dida.worker.runner.code.integration.Integration`. An adapter is not imported until it is needed.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.util import find_spec
from typing import Any, NamedTuple


class Adapter(NamedTuple):
    """What the core knows about an adapter before importing it."""

    setting: str
    """The key of `[app]` that enables it. The value is `MODULE` or `MODULE:NAME`."""
    package: str
    task_attributes: tuple[str, ...]
    """The attributes by which the framework's tasks are recognized."""
    variable: str = ""
    """An environment variable that gets the setting's value before any of the application's code runs."""
    has_commit_hooks: bool = False
    """True if the framework itself can postpone a task until Django commits."""
    entry_submodule: str = ""
    """Set if the framework's own worker imports the named module first. It also tries this submodule of a package."""

    def is_task(self, value: object) -> bool:
        """Return True if the value is one of the framework's tasks."""
        return all(hasattr(value, name) for name in self.task_attributes)

    def load(self) -> Any:
        """Import the adapter and its framework, and return its subclass of `Integration`."""
        return import_module(f"{self.package}.project").Project


def install_outbox_hooks() -> None:
    """Let the outbox and `dida.task_options` reach the tasks that the installed frameworks send from commit hooks."""
    for adapter in ADAPTERS:
        if adapter.has_commit_hooks and find_spec(adapter.setting):
            import_module(f"{adapter.package}.outbox").install()


ADAPTERS = (
    Adapter("django", "dida.django", ("aenqueue", "name"), variable="DJANGO_SETTINGS_MODULE"),
    Adapter("celery", "dida.celery", ("apply_async", "request_stack"), has_commit_hooks=True, entry_submodule="celery"),
)
"""They are set up in this order, because a Celery application may read Django's settings."""

CALLING_MODULES = (*(adapter.package for adapter in ADAPTERS), "celery.app")
"""Their frames lie between a runner and a framework's task."""

RESERVED_PREFIXES = ("dida.", "celery.")
"""The names of built-in tasks begin like this."""

PERIODIC_SENDER = "dida.celery.beat."
"""How the name of an operator begins that sends periodic tasks. Even a reserved worker runs it."""

RELAY_MODULE = "dida.sql.relay_process"
"""The main module of the process that relays an application's SQL outboxes."""


def declared_databases() -> list[Any]:
    """Return the `dida.sql` databases of this process. An application that has none does not import that package."""
    registry = sys.modules.get("dida.sql.registry")
    return registry.databases() if registry else []


def database_library_warnings() -> list[str]:
    """Return the warnings about the versions of the libraries that those databases use."""
    return import_module("dida.sql.private_names").warnings() if declared_databases() else []
