"""What the tests of the gateway share."""

from __future__ import annotations

from pathlib import Path

from twisted.internet.testing import StringTransport

CODE = (Path(__file__).parents[1] / "support/live_operators.py").read_text()


class _Transport(StringTransport):
    aborted = False

    def abortConnection(self) -> None:
        self.aborted = True
