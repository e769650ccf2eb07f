"""How the supervisor tells the user what it does. Commands pass `dida.cli.output.CONSOLE`."""

from __future__ import annotations

from typing import Protocol


class Reporter(Protocol):
    """Receives lines for the user, from any thread. It raises no error if a line cannot be shown."""

    def say(self, text: str) -> None:
        """Report an event or a result."""

    def warn(self, text: str, prefix: str = "dida: ") -> None:
        """Report a warning or an error."""

    def relay(self, output: str) -> None:
        """Pass on the output of a child process unchanged."""
