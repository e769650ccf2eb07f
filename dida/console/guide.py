"""The text of `help`: the list of commands, or one command with examples."""

from __future__ import annotations

from collections.abc import Sequence

from dida.console.style import FAINT, PLAIN, STRONG, Style, wrapped
from dida.console.syntax import Syntax
from dida.console.tables import WIDTH

MIN_DESCRIPTION_COLUMNS = 20
"""The minimum columns for a command's description beside its usage. With fewer, it goes below."""


def help_lines(
    commands: Sequence[type[Syntax]], topic: str = "", width: int | None = None, palette: Style = PLAIN
) -> list[str]:
    """Return the list of all commands, or the usage, details and examples of the command named `topic`."""
    if not topic:
        longest = max(len(kind.usage) for kind in commands)
        lines = [
            line for kind in commands for line in _beside(kind.usage, longest, kind.about, width or WIDTH, palette)
        ]
        return [*lines, "", "  help COMMAND: more about one command"]
    kind = next(kind for kind in commands if kind.name() == topic)
    text = f"{kind.about}. {kind.details}"
    examples = [f"  {palette(FAINT, 'example:')} {example}" for example in kind.examples]
    return [f"  {palette.word(STRONG, kind.usage)}", *_indented(text, 4, width or WIDTH), *examples]


def _beside(usage: str, longest: int, about: str, width: int, palette: Style) -> list[str]:
    """Return the usage and the description beside it, or below it where there is too little room."""
    indent = longest + 4
    painted = "  " + palette.word(STRONG, usage)
    if width - indent < MIN_DESCRIPTION_COLUMNS:
        return [painted, *_indented(about, 6, width)]
    first, *more = wrapped(about, width - indent)
    return [painted + " " * (longest - len(usage) + 2) + first, *(" " * indent + line for line in more)]


def _indented(text: str, indent: int, width: int) -> list[str]:
    return wrapped(text, max(20, width), " " * indent, " " * indent)
