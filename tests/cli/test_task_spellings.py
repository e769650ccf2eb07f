"""`dida tasks` and `--task` are the usual spellings, and the earlier ones still work."""

import click
import pytest

from dida.cli.main import main


def test_help_and_completion_offer_tasks_and_operators_still_works():
    context = click.Context(main)
    assert main.get_command(context, "operators") is main.get_command(context, "tasks") is not None
    assert [each.value for each in main.shell_complete(context, "") if each.value in ("tasks", "operators")] == [
        "tasks"
    ]
    listed = [line.split()[0] for line in main.get_help(context).splitlines() if line.strip()]
    assert ("tasks" in listed, "operators" in listed) == (True, False)


@pytest.mark.parametrize("flag", ["--task", "--operator"])
@pytest.mark.parametrize("words", ["runs", "runs delete", "failures", "retry"])
def test_both_flags_filter_by_task(words, flag):
    command = main
    for word in words.split():
        command = command.get_command(click.Context(command), word)
    assert command.make_context(words, [flag, "pay"]).params["operator"] == "pay"
