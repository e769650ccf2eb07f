"""The Tasks APIs: `django.tasks` and its backport `django_tasks`. Importing this raises ImportError without either.

A project on Django 6 may use both at once, as Wagtail sites do. Each has its own classes, exceptions and signals, and
a task always gets those of the library that has declared it.
"""

from __future__ import annotations

import os
import sys
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from django.conf import ENVIRONMENT_VARIABLE, settings

BUILT_IN = "django.tasks"
BACKPORT = "django_tasks"


class Library:
    """The classes, signals and helpers that DIDA uses from one Tasks API.

    Raises ImportError if that API is missing or too old.
    """

    def __init__(self, name: str) -> None:
        try:
            base = import_module(f"{name}.base")
            self.Task: type[Any] = base.Task
            self.Status: Any = base.TaskResultStatus
            self.TaskContext: Any = base.TaskContext
            self.TaskError: Any = base.TaskError
            self.TaskResult: Any = base.TaskResult
            self.normalize_json: Any = base.normalize_json
            self.BaseTaskBackend: Any = import_module(f"{name}.backends.base").BaseTaskBackend
            self.TaskResultDoesNotExist: type[Exception] = import_module(f"{name}.exceptions").TaskResultDoesNotExist
            self.signals: Any = import_module(f"{name}.signals")
            self.backends: Any = import_module(name).task_backends
        except (ImportError, AttributeError) as problem:
            text = "the Tasks API needs Django 6, or the backport: pip install 'django-tasks>=0.12'"
            raise ImportError(text) from problem


_library = cache(Library)


def _default_name() -> str:
    has_settings = settings.configured or os.environ.get(ENVIRONMENT_VARIABLE)
    uses_backport = has_settings and any(app.partition(".")[0] == BACKPORT for app in settings.INSTALLED_APPS)
    return BUILT_IN if find_spec(BUILT_IN) and not uses_backport else BACKPORT


DEFAULT = _library(_default_name())


def libraries() -> list[Library]:
    """Return the libraries that the project has imported."""
    return [_library(name) for name in (BUILT_IN, BACKPORT) if sys.modules.get(f"{name}.base") is not None]


def library_of(task: Any) -> Library:
    """Return the library that has declared a task."""
    return next((each for each in libraries() if isinstance(task, each.Task)), DEFAULT)
