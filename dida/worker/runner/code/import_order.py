"""Warns if a project relies on its Celery module being imported before Django's settings, as `celery -A` does.

DIDA reads the settings first. The Celery module may run at any point of Django's setup, because an app imports it.
Comparing the environment before and after would also blame it for what the settings and the apps set. So each change is
attributed by the stack that makes it: `os.environ` calls `os.putenv` or `os.unsetenv` just before it changes.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from traceback import walk_stack, walk_tb
from types import FrameType

from dida.protocols.wire.app import APP, App

MAX_NAMED_VARIABLES = 8
"""The maximum number of variables that a warning names, so that a whole .env file does not crowd out the advice."""
ADVICE = (
    f"to import it first, as celery -A does, remove django from {APP} and export DJANGO_SETTINGS_MODULE,"
    " or import it in a setup function"
)


class ImportOrder:
    """Detects environment variables that the Celery module changes after Django's settings were read.

    It is inactive unless `[app]` has both `django` and `celery`.
    """

    def __init__(self, app: App) -> None:
        self._setting = ""
        """The key of `[app]` that names the settings."""
        self._settings_modules: set[str] = set()
        self._name = ""
        self._entry_modules: set[str] = set()
        """The modules that `celery -A` may import for the `celery` setting."""
        for adapter, value in app.adapters().items():
            if adapter.variable:
                self._setting = adapter.setting
                self._settings_modules = _with_packages(value)
            elif adapter.entry_submodule:
                self._name, has_attribute, _ = value.partition(":")
                self._entry_modules = _with_packages(self._name)
                if not has_attribute:
                    self._entry_modules.add(f"{self._name}.{adapter.entry_submodule}")

        self._applies = bool(self._settings_modules and self._entry_modules)
        self._earlier_values: dict[str, str | None] = {}
        self._changed: list[str] = []

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Record the environment variables that the Celery module changes during the `with` block.

        The block is meant to set Django up.
        """
        if not self._applies:
            yield
            return

        originals = {name: getattr(os, name) for name in ("putenv", "unsetenv")}
        for name, original in originals.items():
            setattr(os, name, partial(self._on_change, original))
        try:
            yield
        finally:
            for name, original in originals.items():
                setattr(os, name, original)

        self._changed = sorted(name for name, value in self._earlier_values.items() if os.environ.get(name) != value)

    def _on_change(self, change: Callable[..., None], key: str | bytes, *value: str | bytes) -> None:
        importing = _running_modules(walk_stack(sys._getframe()))
        # If the settings or their package import the Celery module, it runs in time.
        if importing & self._entry_modules and not importing & self._settings_modules:
            name = os.fsdecode(key)
            self._earlier_values.setdefault(name, os.environ.get(name))
        change(key, *value)

    def warnings(self) -> list[str]:
        """Return a warning that names the variables which changed after Django's settings were read, if any did.

        The warning omits their values, which may be secrets.
        """
        if not self._changed:
            return []
        names = ", ".join(self._changed[:MAX_NAMED_VARIABLES])
        if len(self._changed) > MAX_NAMED_VARIABLES:
            names += f" and {len(self._changed) - MAX_NAMED_VARIABLES} more"
        return [f"importing {self._name} changes {names} after Django's settings were read: {ADVICE}"]

    def hint(self, setting: str, problem: BaseException) -> str:
        """Return advice to append to an error from Django's setup.

        The advice is "" unless the import order may have caused the error.
        """
        if not self._applies or setting != self._setting or isinstance(problem, SyntaxError):
            return ""
        failed = _running_modules(walk_tb(problem.__traceback__))
        if self._is_imported() or failed & (self._entry_modules - self._settings_modules):
            return ""
        return f". Django is set up before {self._name}, which may set variables or sys.path: {ADVICE}"

    def _is_imported(self) -> bool:
        """Return True if the project's Celery module has been imported.

        The `celery` setting can refer to several modules. Either all of them must be loaded, or one that is not a
        package.
        """
        if self._entry_modules <= sys.modules.keys():
            return True
        return any(name in sys.modules and not hasattr(sys.modules[name], "__path__") for name in self._entry_modules)


def _with_packages(module: str) -> set[str]:
    parts = module.split(".")
    return {".".join(parts[: index + 1]) for index in range(len(parts))}


def _running_modules(frames: Iterable[tuple[FrameType, int]]) -> set[str]:
    """Return the names of the modules whose top-level code is among the frames."""
    return {frame.f_globals.get("__name__", "") for frame, _ in frames if frame.f_code.co_name == "<module>"}
