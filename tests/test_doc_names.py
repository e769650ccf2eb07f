"""The commands, flags, settings and variables in the manual exist, also in the examples that no test can run."""

import re

import click
import pytest

from dida.cli.main import main
from dida.client.admin.declared import Declared
from dida.machine.project.config import Project, load
from dida.supervisor.node_options import node_options
from tests.support.readers import all_blocks
from tools.manual.tables import DOCS, ENVIRONMENT, README

PAGES = [README, *sorted(DOCS.glob("guide/*.md")), *sorted(DOCS.glob("reference/*.md"))]
COMMAND = re.compile(r"(?:^|\$ +|&& )dida (\w[^|&;#>\n]*)", re.MULTILINE)


def unknown_words(line):
    """Return the subcommand, or else the long flags, that `dida` does not have."""
    words, command = line.split(), main
    while isinstance(command, click.Group) and words and not words[0].startswith("-"):
        name = words.pop(0)
        if (command := command.get_command(click.Context(command), name)) is None:
            return [name]
    flags = {"--help", *(flag for each in command.params for flag in (*each.opts, *each.secondary_opts))}
    return [word for word in words if re.match(r"--\w", word) and word.partition("=")[0] not in flags]


def test_the_commands_and_their_flags_exist():
    lines = []
    for page in PAGES:
        texts = [block.text for block in all_blocks(page) if block.language in ("text", "sh")]
        if page.parent.name == "guide":  # the reference also names what is refused or has been removed
            texts += re.findall(r"`(dida [^`\n]+)`", page.read_text())
        lines += [(page.name, line) for text in texts for line in COMMAND.findall(text)]
    assert lines
    assert [(page, line, words) for page, line in lines if (words := unknown_words(line))] == []


@pytest.mark.parametrize("page", PAGES, ids=lambda path: path.stem)
def test_the_settings_are_valid(page, tmp_path):
    for block in all_blocks(page):
        if block.language == "toml":
            (tmp_path / "dida.toml").write_text(block.text)
            project = load(tmp_path / "dida.toml", Project)
            node_options(project, "dida.toml")
            Declared(project)


def test_the_variables_exist():
    """The table of variables is generated from the code. A secret may also be given in a file."""
    known = re.findall(r"^\| `(DIDA_\w+)`", ENVIRONMENT.read_text(), re.MULTILINE)
    named = {(page.name, name) for page in PAGES for name in re.findall(r"\bDIDA_\w+", page.read_text())}
    assert {(page, name) for page, name in named if name.removesuffix("_FILE") not in known} == set()
