"""The table that leads from commands to their actions."""

from dida.console.commands import COMMANDS
from dida.puppetmaster.commands import ACTIONS


def test_every_command_has_an_action():
    """An action that does not declare its command would fail only when that command is played."""
    assert set(ACTIONS) == set(COMMANDS)
