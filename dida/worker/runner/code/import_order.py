"""Notices when it matters that Django's settings are read before the Celery module, which `celery -A` imports first.

That module may run at any point of Django's setup, because an app imports it. Comparing the environment before and
after would also blame it for what the settings and the apps set. So each change is attributed by the stack that makes
it: `os.environ` calls `os.putenv` or `os.unsetenv` just before it changes.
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
"""A whole .env file would push the advice out of a warning."""
CURE = (
    f"to import it first, as celery -A does, remove django from {APP} and export DJANGO_SETTINGS_MODULE,"
    " or import it in a setup function"
)


class ImportOrder:
    """Watches one import of an application. It has nothing to say unless that has both `django` and `celery`."""

    def __init__(self, app: App) -> None:
        self._setting = ""
        """The key of `[app]` that names the settings."""
        self._settings_modules: set[str] = set()
        self._name = ""
        self._entry_modules: set[str] = set()
        """The modules that `celery -A` may import for that name."""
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
        """Note the variables that the Celery module changes in this block, which begins by reading the settings."""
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
        """Return a warning that names the variables which came too late. Their values may be secrets."""
        if not self._changed:
            return []
        names = ", ".join(self._changed[:MAX_NAMED_VARIABLES])
        if len(self._changed) > MAX_NAMED_VARIABLES:
            names += f" and {len(self._changed) - MAX_NAMED_VARIABLES} more"
        return [f"importing {self._name} changes {names} after Django's settings were read: {CURE}"]

    def hint(self, setting: str, problem: BaseException) -> str:
        """Return what to append to the error of a setting's import; empty unless the order may have caused it."""
        if not self._applies or setting != self._setting or isinstance(problem, SyntaxError):
            return ""
        failed = _running_modules(walk_tb(problem.__traceback__))
        if self._is_imported() or failed & (self._entry_modules - self._settings_modules):
            return ""
        return f". Django is set up before {self._name}, which may set variables or sys.path: {CURE}"

    def _is_imported(self) -> bool:
        """Return True if no module is left to import: the innermost one is there, or one that is no package."""
        if self._entry_modules <= sys.modules.keys():
            return True
        return any(name in sys.modules and not hasattr(sys.modules[name], "__path__") for name in self._entry_modules)


def _with_packages(module: str) -> set[str]:
    parts = module.split(".")
    return {".".join(parts[: index + 1]) for index in range(len(parts))}


def _running_modules(frames: Iterable[tuple[FrameType, int]]) -> set[str]:
    """Return the names of the modules whose top-level code is among the frames."""
    return {frame.f_globals.get("__name__", "") for frame, _ in frames if frame.f_code.co_name == "<module>"}
