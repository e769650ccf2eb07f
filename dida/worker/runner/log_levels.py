"""Lets an application's own modules log at INFO, while its libraries stay at Python's default of WARNING.

Lowering the root logger would store every library's INFO records with the run, such as URLs with tokens in them.
Setting the level of the application's packages would miss `logging.info(…)` and loggers with names like "billing". So
the question whether a level is enabled also looks at who is asking. Any level that the application sets takes
precedence.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable
from types import FrameType
from typing import Any

from dida.worker.runner.code.packages import PREFIX
from dida.worker.runner.code.roots import is_own_file


class _Unset(int):
    """Marks the root logger's level as the default, to tell it from a WARNING that the application has set."""


class OwnLogs:
    """Enables INFO logging for the application's own modules. Each process has one instance."""

    def __init__(self) -> None:
        self.is_active = False
        self._roots: list[str] = []
        self._is_installed = False

    def add_roots(self, roots: Iterable[str]) -> None:
        """Count the files under these directories as the application's own. Call this before they are imported."""
        self._roots += [root for root in roots if root not in self._roots]
        self.install()

    def install(self) -> None:
        """Patch `Logger.isEnabledFor`, once. The patch has no effect until `is_active` is set."""
        if self._is_installed:
            return
        self._is_installed = True
        if logging.root.level == logging.WARNING:
            logging.root.level = _Unset(logging.WARNING)
        if logging.lastResort is not None:
            logging.lastResort.setLevel(logging.INFO)
        loggers: Any = logging.Logger
        by_level = loggers.isEnabledFor

        def is_enabled_for(logger: logging.Logger, level: int) -> bool:
            return by_level(logger, level) or (level >= logging.INFO and self._allows(logger, level))

        loggers.isEnabledFor = is_enabled_for

    def _allows(self, logger: logging.Logger, level: int) -> bool:
        if not self.is_active or logger.disabled or logger.manager.disable >= level:
            return False
        if type(logger.getEffectiveLevel()) is not _Unset:
            return False
        frame: FrameType | None = sys._getframe(2)
        while frame is not None and frame.f_globals is vars(logging):
            frame = frame.f_back
        if frame is not None and self._is_own(frame.f_globals):
            return True
        return self._is_own(getattr(sys.modules.get(logger.name), "__dict__", {}))  # structlog calls it for the module

    def _is_own(self, module: dict[str, Any]) -> bool:
        name, file = str(module.get("__name__")), str(module.get("__file__"))
        return name.startswith(PREFIX) or is_own_file(file, self._roots)


own_logs = OwnLogs()
