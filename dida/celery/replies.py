"""What the transport needs of Celery's remote control before any command is sent. The rest is in `control`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from click import ClickException


class Unsupported(ClickException, NotImplementedError):
    """DIDA has something else in place of this. The `celery` command prints it without a traceback."""


class Replies:
    """The replies to one command, by the name of their node."""

    def __init__(self, ready: Mapping[str, Any]) -> None:
        self._ready = dict(ready)

    def take(self, timeout: float | None) -> dict[str, Any]:
        """Return one node's reply. Raises TimeoutError, at once if all have replied."""
        if not self._ready:
            raise TimeoutError
        name = next(iter(self._ready))
        return {name: self._ready.pop(name)}
