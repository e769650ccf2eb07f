"""`dida init`: a folder to begin with; and the completion of commands by the shell."""

from __future__ import annotations

from pathlib import Path

import click

from dida.cli.output import say
from dida.errors import UserError

FILES = {
    "dida.toml": """# Settings for dida up. Its flags override them.
data = "data"  # directory for records and runs; without it they are kept in memory only
storage-nodes = 3
worker-nodes = 2

# Any node option can go in a table named storage, worker, scheduler or gateway:
#
# [worker]
# threads = 64

# dida up and dida deploy apply queues and schedules:
#
# [queues.mail]
# rate = "5/s"
#
# [schedules.morning]
# cron = "0 8 * * *"
# input = "Ada"
# operators = ["Greet"]
""",
    "operators/greet.py": '''"""Each function is an operator. Workers reload this file when it changes."""

import dida


@dida.operator(name="Greet")
def greet(ctx: dida.Context, name: str) -> str:
    """Greet someone and count their visits."""
    visits = ctx.state.update(f"visits/{name}", int, lambda n: n + 1, default=0)
    return f"Hello {name}, visit {visits}"


@dida.operator(name="Shout")
def shout(text: str) -> str:
    """Turn the previous step's output into upper case."""
    return text.upper()
''',
    "greeting": "operator Greet 0\noperator Shout 1\n",
    "names": "Ada\nGrace\nBarbara\n",
    "script": """# dida play script: starts nodes, kills one between two runs, and stops the others.
storage s1 http://localhost:5101
storage s2 http://localhost:5102
worker w1 http://localhost:4101
scheduler sc1 http://localhost:2100

client Ada greeting
expect-run LAST done "HELLO ADA, VISIT 1"
crash s1
client Ada greeting
expect-run LAST done "HELLO ADA, VISIT 2"
""",
    "test_greet.py": '''"""Run with pytest, or with python test_greet.py. No DIDA system needs to be running."""

from dida.testing import every_crash, local_client
from operators.greet import greet, shout


def test_greet(dida_client):
    assert dida_client.call(greet, "Ada") == "Hello Ada, visit 1"
    assert dida_client.run("Ada", [greet, shout]).value() == "HELLO ADA, VISIT 2"
    assert dida_client.state.get("visits/Ada", int) == 2


def test_no_greeting_counts_twice():
    for run in every_crash([greet, shout], "Ada"):
        assert run.storage.values == {"visits/Ada": "1"}, run.crash


if __name__ == "__main__":
    test_greet(local_client())
    test_no_greeting_counts_twice()
    print("ok")
''',
}


@click.command()
@click.argument("folder", default=".", type=click.Path(file_okay=False, path_type=Path))
def init(folder: Path) -> None:
    """Create a project with sample operators and a test."""
    there = [name for name in FILES if (folder / name).exists()]
    if there:
        raise UserError(f"{folder / there[0]} exists already: choose another folder")
    for name, content in FILES.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content)
        say(f"made     {path}")
    click.echo("\nNext:")
    if folder != Path():
        say(f"  cd {folder}")
    for command, what in (
        ("pytest", "test the operators"),
        ("dida up --detach", "start a local system"),
        ("dida run Ada --app greeting", "run them"),
        ("dida map names --app greeting", "run them for each line of a file"),
        ("dida down", "stop the system"),
    ):
        say(f"  {command:32}  {what}")


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print a shell completion script.

    Enable it with: eval "$(dida completion bash)"
    """
    from click.shell_completion import get_completion_class

    kind = get_completion_class(shell)
    assert kind is not None
    click.echo(kind(ctx.find_root().command, {}, "dida", "_DIDA_COMPLETE").source())
