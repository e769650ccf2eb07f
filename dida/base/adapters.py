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
    """The key in the `[app]` section of dida.toml that enables the adapter. Its value is `MODULE` or `MODULE:NAME`."""
    package: str
    task_attributes: tuple[str, ...]
    """The attributes by which the framework's tasks are recognized."""
    variable: str = ""
    """The environment variable that is set to the adapter's setting before the application is imported.

    In a test, a value that the variable already has is kept.
    """
    has_commit_hooks: bool = False
    """True if the framework itself can postpone a task until Django commits."""
    is_imported_first: bool = False
    """True if the framework's own worker imports the configured module before anything else."""

    def is_task(self, value: object) -> bool:
        """Return True if the value is one of the framework's tasks."""
        return all(hasattr(value, name) for name in self.task_attributes)

    def load(self) -> Any:
        """Import the adapter and its framework, and return its subclass of `Integration`."""
        return import_module(f"{self.package}.project").Project


def install_outbox_hooks() -> None:
    """Patch the installed frameworks so that the outbox and `dida.task_options` apply to tasks sent on commit."""
    for adapter in ADAPTERS:
        if adapter.has_commit_hooks and find_spec(adapter.setting):
            import_module(f"{adapter.package}.outbox").install()


ADAPTERS = (
    Adapter("django", "dida.django", ("aenqueue", "name"), variable="DJANGO_SETTINGS_MODULE"),
    Adapter("celery", "dida.celery", ("apply_async", "request_stack"), has_commit_hooks=True, is_imported_first=True),
)
"""All adapters, in the order of their setup. Django is first, since a Celery application may read its settings."""

CALLING_MODULES = (*(adapter.package for adapter in ADAPTERS), "celery.app")
"""The packages whose stack frames lie between DIDA's runner and the code of a framework's task."""

RESERVED_PREFIXES = ("dida.", "celery.")
"""The name prefixes of built-in tasks."""

PERIODIC_SENDER = "dida.celery.beat."
"""The name prefix of the operators that send periodic Celery tasks.

Any worker runs these operators, even a worker that is reserved for certain queues.
"""

RELAY_MODULE = "dida.sql.relay_process"
"""The main module of the process that relays an application's SQL outboxes."""


def declared_databases() -> list[Any]:
    """Return the `dida.sql` databases of this process. An application that has none does not import that package."""
    registry = sys.modules.get("dida.sql.registry")
    return registry.databases() if registry else []


def database_library_warnings() -> list[str]:
    """Return warnings about the versions of the libraries that this process's `dida.sql` databases use."""
    return import_module("dida.sql.private_names").warnings() if declared_databases() else []
