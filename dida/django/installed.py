"""Finds the `tasks` modules of a Django project's installed apps."""

from __future__ import annotations

from django.apps import apps
from django.utils.module_loading import module_has_submodule


def task_modules() -> list[str]:
    """Return the name of each installed app's `tasks` module or package, without importing it."""
    return [f"{app.name}.tasks" for app in apps.get_app_configs() if module_has_submodule(app.module, "tasks")]
