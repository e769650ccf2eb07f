"""The project's Tasks API: `django.tasks`, or its backport `django_tasks`. Raises ImportError without one."""

from __future__ import annotations

import os
import sys
from importlib import import_module
from importlib.util import find_spec
from typing import Any

from django.conf import ENVIRONMENT_VARIABLE, settings


def _library() -> str:
    has_settings = settings.configured or os.environ.get(ENVIRONMENT_VARIABLE)
    uses_backport = has_settings and any(app.partition(".")[0] == "django_tasks" for app in settings.INSTALLED_APPS)
    return "django.tasks" if find_spec("django.tasks") and not uses_backport else "django_tasks"


LIBRARY = _library()
try:
    _base = import_module(f"{LIBRARY}.base")
    Status: Any = _base.TaskResultStatus
    TaskContext: Any = _base.TaskContext
    TaskError: Any = _base.TaskError
    TaskResult: Any = _base.TaskResult
    BaseTaskBackend: Any = import_module(f"{LIBRARY}.backends.base").BaseTaskBackend
    TaskResultDoesNotExist: type[Exception] = import_module(f"{LIBRARY}.exceptions").TaskResultDoesNotExist
    normalize_json: Any = _base.normalize_json
    signals: Any = import_module(f"{LIBRARY}.signals")
except (ImportError, AttributeError) as problem:
    raise ImportError("the Tasks API needs Django 6, or the backport: pip install 'django-tasks>=0.12'") from problem


def task_classes() -> tuple[type[Any], ...]:
    """Return the classes of tasks. A project on Django 6 may have apps that still import the backport."""
    modules = (sys.modules.get(f"{library}.base") for library in ("django.tasks", "django_tasks"))
    return tuple(module.Task for module in modules if module is not None and hasattr(module, "Task"))
