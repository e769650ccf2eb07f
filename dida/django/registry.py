"""Finds a project's Django tasks, and gives each an operator name. Web processes and workers must agree on those names.

Nothing here imports a name that came with a run. Tasks are looked up in the installed apps' `tasks` modules, and in
modules that are already imported.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import cache
from importlib import import_module
from itertools import chain
from types import ModuleType
from typing import Any

from dida.django import api
from dida.django.installed import task_modules


def tasks_in(modules: Iterable[object]) -> list[Any]:
    """Return the tasks that the modules define or import, one for each function."""
    classes = tuple(library.Task for library in api.libraries())
    found: dict[object, Any] = {}
    for module in (each for each in modules if type(each) is ModuleType):
        for name, value in list(vars(module).items()):
            if issubclass(type(value), classes):  # isinstance would evaluate lazy objects
                is_original = f"{module.__name__}.{name}" == value.module_path  # and not the result of `using`
                found[value.func] = value if is_original else found.get(value.func, value)
    return list(found.values())


def imported_tasks() -> list[Any]:
    """Return the Django tasks in the imported modules, except tests, migrations and `__main__`."""
    from dida.worker.runner.code.modules import is_imported  # slow to import, and a sender does without

    names = (name for name in sys.modules.copy() if all(map(is_imported, name.split("."))))
    return tasks_in(sys.modules.get(name) for name in names if not name.endswith("_test"))


@cache
def _app_tasks() -> dict[str, Any]:
    """Import the `tasks` of each installed app, and return the tasks that they define, by their paths."""
    modules = {each.__name__: each for name in task_modules() for each in _with_submodules(name)}
    return {task.module_path: task for task in tasks_in(modules.values()) if task.func.__module__ in modules}


def _with_submodules(name: str) -> Iterator[ModuleType]:
    try:
        module = import_module(name)
    except BaseException as problem:
        from dida.django.dead_modules import is_dead  # slow to import

        if is_dead(name, problem):  # the workers and `dida check` warn of it
            return
        raise

    yield module
    if "__path__" not in vars(module):
        return
    from dida.worker.runner.code.modules import submodules  # slow to import, and only a package has any

    for each in submodules(module):
        yield from _with_submodules(f"{name}.{each}")


@cache
def _shared_names() -> set[str]:
    counts = Counter(given_name(task) or task.name for task in _app_tasks().values())
    return {name for name, count in counts.items() if count > 1}


def given_name(task: Any) -> str:
    """Return the name that `@dida.operator(name=...)` gives to a task's function; empty if it has none."""
    definition = getattr(task.func, "__dida__", None)
    return str(definition.name) if definition and definition.name != task.name else ""


def operator_name(task: Any) -> str:
    """Return a task's operator name: the one from `@dida.operator(name=...)`, or else its function's name.

    If several tasks in the apps' `tasks` modules share a function name, `full_name` takes the place of that name.
    """
    is_shared = task.name in _shared_names() and task.module_path in _app_tasks()
    return given_name(task) or (full_name(task) if is_shared else str(task.name))


def full_name(task: Any) -> str:
    """Return a task's dotted path, with underscores in place of the dots.

    This is the task's operator name if its function name is ambiguous. The result is empty if
    `@dida.operator(name=...)` has named the task.
    """
    return "" if given_name(task) else str(task.module_path.replace(".", "_"))


def find_task(operator: str, path: str) -> Any | None:
    """Return the Django task that a run executes, or None.

    With a dotted `path`, the task is looked up by that, and then by the name from `@dida.operator(name=...)`. Without
    one, it is looked up by operator name.
    """
    for task in tasks_in([sys.modules.get(path.rpartition(".")[0])]) if path else ():
        if task.module_path == path:
            return task
    if path in _app_tasks():
        return _app_tasks()[path]
    tasks = chain.from_iterable(find() for find in (_app_tasks().values, imported_tasks))
    return next((task for task in tasks if (given_name(task) if path else operator_name(task)) == operator), None)
