"""What `[app] django` does in a process that loads the application. `AppCode` imports this module by name."""

from __future__ import annotations

import inspect
import os
import re
import sys
from collections.abc import Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

import django
from asgiref.sync import async_to_sync
from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from dida.django import databases
from dida.django.installed import task_modules
from dida.functions.definition import Definition
from dida.functions.middleware import Middleware, with_middleware


class Project:
    """`worker` is the id and the address of this process's worker. In a test the connections are left to the test."""

    def __init__(self, worker: tuple[str, str], testing: bool) -> None:
        self._worker, address = worker
        self._testing = testing
        if address:
            os.environ.setdefault("DIDA_URL", address)  # a task that enqueues another means this system

    def deployment_problem(self, directory: str) -> str:
        """Return why a deployment in that directory would lose data; empty if it would not."""
        temporary = Path(directory).resolve().parent
        for alias, database in settings.DATABASES.items():
            name = str(database.get("NAME", ""))
            file = Path(unquote(urlsplit(name).path) if name.startswith("file:") else name)
            is_file = re.search("sqlite|spatialite", database.get("ENGINE", "")) and file.is_absolute()
            if is_file and file.resolve().is_relative_to(temporary):
                return (
                    f"{_place_of_databases()}: the database {alias!r} ({file.name}) would lie inside the deployment,"
                    " where every version gets an empty one: set its NAME to an absolute path that does not depend on"
                    " BASE_DIR, or use a database server"
                )
        return ""

    def set_up(self) -> list[str]:
        """Set Django up, unless that was done, and return the names of the installed apps' `tasks` modules."""
        try:
            if not apps.ready:
                django.setup()
        except ValueError as problem:
            if not (str(problem).startswith("Unable to configure ") and (cause := problem.__cause__)):
                raise
            # logging.config names only the handler, not the file or the module that it lacks
            raise ImproperlyConfigured(f"LOGGING: {problem}: {type(cause).__name__}: {cause}") from problem
        return task_modules()

    def finish(self, found: list[object]) -> tuple[list[object], dict[str, str]]:
        """Return what the imports have declared with the tasks added, and hints for names that several tasks share."""
        if not self._testing:
            databases.enable_health_checks()
        try:
            from dida.django.definition import TaskDefinition
            from dida.django.registry import imported_tasks
        except ImportError:  # without a Tasks API there are only operators
            return found, {}
        tasks = [TaskDefinition(task, self._worker) for task in imported_tasks()]
        renamed = [each for each in tasks if each.name != each.task.name]
        hints = {
            name: f"the task {name} is called {' or '.join(each.name for each in renamed if each.task.name == name)}"
            for name in {each.task.name for each in renamed}
        }
        replaced = {id(each.replaces) for each in tasks}
        return [each for each in found if id(each) not in replaced] + list[Definition](tasks), hints

    def wrap(self, kind: type[Any], middleware: list[Middleware]) -> type[Any]:
        """Return an operator class with the application's middleware, inside the one for Django's connections."""
        is_async = inspect.iscoroutinefunction(kind.process_record)
        on_asyncio = is_async and getattr(kind, "loop", "") == "asyncio"
        if self._testing:
            kind = with_middleware(kind, middleware)
            members = {"_dida_run": staticmethod(_run_in_test), "__module__": kind.__module__}
            return type(kind)(kind.__name__, (kind,), members) if on_asyncio else kind  # type: ignore[misc]
        own = [databases.on_loop if on_asyncio else databases.on_reactor if is_async else databases.in_thread]
        if not is_async and any(each.asynchronous for each in middleware):
            own.append(databases.on_loop)
        return with_middleware(kind, [*map(Middleware, own), *middleware])


def _run_in_test(step: Coroutine[Any, Any, Any]) -> Any:
    """Run an async step as Django runs an async test: its queries come back to the test's thread and transaction."""

    async def run() -> Any:
        return await step

    return async_to_sync(run)()


def _place_of_databases() -> str:
    file = getattr(sys.modules.get(settings.SETTINGS_MODULE), "__file__", None) or "the settings"
    with suppress(OSError):
        for number, line in enumerate(Path(file).read_text(errors="replace").splitlines(), 1):
            if line.lstrip().startswith("DATABASES"):
                return f"{file} line {number}"
    return file
