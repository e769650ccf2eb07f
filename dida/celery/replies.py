"""The remote-control types that the transport needs without importing the slower `control` module."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from click import ClickException


class Unsupported(ClickException, NotImplementedError):
    """The error for a Celery feature that DIDA lacks. The `celery` command prints it without a traceback."""


class Replies:
    """The replies to one command, by the name of their node."""

    def __init__(self, ready: Mapping[str, Any]) -> None:
        self._ready = dict(ready)

    def take(self, timeout: float | None) -> dict[str, Any]:
        """Remove and return one node's reply, or raise TimeoutError.

        If no more replies are expected, the error is raised without waiting.
        """
        if not self._ready:
            raise TimeoutError
        name = next(iter(self._ready))
        return {name: self._ready.pop(name)}
