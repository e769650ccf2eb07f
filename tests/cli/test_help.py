"""The protocol's verbs are in each command's own help, and in no list of commands."""

import pytest
from click.testing import CliRunner

from dida.cli.main import main


def help_of(command):
    return CliRunner().invoke(main, f"{command} --help", terminal_width=200).output


@pytest.mark.parametrize("group", ["", "runs", "queue", "schedule", "outbox"])
def test_a_list_of_commands_names_no_verbs(group):
    assert "verb" not in help_of(group).partition("Options:")[2].lower()


@pytest.mark.parametrize(("command", "verb"), [("get", "read"), ("show", "result"), ("runs delete", "delete-runs")])
def test_a_command_names_its_verb(command, verb):
    assert f"verb: {verb}" in help_of(command).lower()
