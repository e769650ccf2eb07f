"""`dida init`: a folder to begin with; and the completion of commands by the shell."""

from __future__ import annotations

from pathlib import Path

import click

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
""",
    "operators/greet.py": '''"""Operators: each class is one step of a chain. Changes count at once."""


class Greet:
    """Counts how often a name was greeted."""

    def configure_storage(self, storage):
        self.storage = storage

    def process_record(self, meta, input, previous_output):
        while True:
            if self.storage.create(f"greeted/{input}", "1") is not None:
                return f"Hello {input}!"
            times = int(self.storage.read(f"greeted/{input}").value) + 1
            if self.storage.update_if_value_is(f"greeted/{input}", str(times - 1), str(times)) is not None:
                return f"Hello {input}, for the {times}. time!"


class Shout:
    """Makes the output of the step before louder."""

    def configure_storage(self, storage):
        pass

    def process_record(self, meta, input, previous_output):
        return previous_output.upper()
''',
    "greeting": "operator Greet 0\noperator Shout 1\n",
    "names": "Ada\nGrace\nBarbara\n",
    "script": """# dida play script: starts nodes, kills one between two runs, and stops the others.
storage s1 http://localhost:5101
storage s2 http://localhost:5102
worker w1 http://localhost:4101
scheduler sc1 http://localhost:2100

client Ada greeting
expect-run LAST done "HELLO ADA!"
crash s1
client Ada greeting
expect-run LAST done "HELLO ADA, FOR THE 2. TIME!"
""",
    "test_greet.py": '''"""python test_greet.py, or pytest: the operators are executed here, and die at any moment."""

from dida.testing import every_crash, run_chain


def test_greet():
    run = run_chain(["Greet", "Shout"], "Ada")
    assert run.output == "HELLO ADA!"
    assert run.storage.values == {"greeted/Ada": "1"}


def test_no_greeting_counts_twice():
    for run in every_crash(["Greet", "Shout"], "Ada"):
        assert run.storage.values == {"greeted/Ada": "1"}, run.crash


if __name__ == "__main__":
    test_greet()
    test_no_greeting_counts_twice()
    print("ok")
''',
}


@click.command()
@click.argument("folder", default=".", type=click.Path(file_okay=False, path_type=Path))
def init(folder: Path) -> None:
    """Make a FOLDER to begin with: settings, two operators, an application, inputs, a script, a test."""
    there = [name for name in FILES if (folder / name).exists()]
    if there:
        raise UserError(f"{folder / there[0]} exists already: choose another folder")
    for name, content in FILES.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content)
        click.echo(f"made     {path}")
    click.echo("\nNext:")
    if folder != Path():
        click.echo(f"  cd {folder}")
    for command, what in (
        ("python test_greet.py", "test the operators"),
        ("dida up --detach", "start a system that has them"),
        ("dida run Ada --app greeting", "run them"),
        ("dida map names --app greeting", "run them for each line of a file"),
        ("dida down", "end the system"),
    ):
        click.echo(f"  {command:32}  {what}")


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
@click.pass_context
def completion(ctx: click.Context, shell: str) -> None:
    """Print the completion of dida for a SHELL: eval "$(dida completion bash)"."""
    from click.shell_completion import get_completion_class

    kind = get_completion_class(shell)
    assert kind is not None
    click.echo(kind(ctx.find_root().command, {}, "dida", "_DIDA_COMPLETE").source())
