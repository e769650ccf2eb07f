"""What the tests of the command share."""

from __future__ import annotations

from click.testing import CliRunner, Result

from dida.cli.main import main


def dida(*words: object, input: str | None = None) -> Result:
    """Run a command."""
    return CliRunner().invoke(main, list(map(str, words)), input=input)
