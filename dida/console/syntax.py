"""How a console command is written and documented.

The commands themselves are in `dida.console.puppetmaster.commands`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import ClassVar, Self

import attrs
from attrs import frozen

from dida.base.text import escape_controls
from dida.console.words import Word, literal_words, words_of
from dida.errors import MAX_QUOTED_CHARACTERS, UserError

SCRIPT = "script"
"""The file name that messages show for a script whose file is unknown."""


@frozen
class Syntax:
    """A command's syntax and help. The fields of a subclass are its arguments, in the order of `usage`.

    A field is text, unless its type is `Annotated` with a parser. An argument that ends in `…` takes all other words.
    """

    usage: ClassVar[str] = ""
    about: ClassVar[str] = ""
    """The command's line in the list that `help` prints."""
    details: ClassVar[str] = ""
    examples: ClassVar[tuple[str, ...]] = ()
    aliases: ClassVar[tuple[str, ...]] = ()
    suggested_for: ClassVar[tuple[str, ...]] = ()
    """The names that other consoles use for this command. Typing one gives an error that suggests this command."""

    @classmethod
    def name(cls) -> str:
        return cls.usage.split()[0]

    @classmethod
    def split(cls, text: str) -> list[Word]:
        """Split a line into words.

        If a quoted word is invalid, the rest of the line is split at blanks, with quotes as ordinary characters. That
        is done only if the invalid word has no backslash, and the quotes in each resulting word are balanced.
        """
        words = words_of(text)
        if words and words[-1].problem:
            literal = literal_words(text, words[-1].start)
            if all(word.text.count('"') % 2 == 0 for word in literal) and not words[-1].written.count("\\"):
                return words[:-1] + literal
        return words

    @classmethod
    def parse(cls, name: str, words: Sequence[str]) -> Self:
        """Build the command from the words after `name`. Flags may be anywhere. Raises UserError with advice."""
        given = sorted(words, key=lambda word: word.startswith("--") and "[--" in cls.usage)
        places = attrs.fields(attrs.resolve_types(cls))
        if cls.usage.endswith("…") and len(given) > len(places):
            given[len(places) - 1 :] = [" ".join(given[len(places) - 1 :])]
        if not sum(place.default is attrs.NOTHING for place in places) <= len(given) <= len(places):
            plural = "" if len(given) == 1 else "s"
            raise UserError(f"expected {cls.usage}, got {len(given)} word{plural} after {name}")
        parsers = [getattr(place.type, "__metadata__", [str])[0] for place in places]
        return cls(*(parser(word) for parser, word in zip(parsers, given, strict=False)))


@frozen
class Line:
    """A parsed input line that is neither blank nor a comment. It holds its command, or its syntax error."""

    number: int
    """The line number in the script, from 1, or 0 for a line typed on a terminal."""
    text: str
    command: Syntax | None
    problem: str = ""
    file: str = SCRIPT

    def __str__(self) -> str:
        """Return the line as an error message quotes it: shortened, and with control characters escaped.

        A line from a script is prefixed with its file and line number.
        """
        text = self.text if len(self.text) <= MAX_QUOTED_CHARACTERS else self.text[:MAX_QUOTED_CHARACTERS] + "…"
        return escape_controls(f"{self.file} line {self.number}: {text}" if self.number else text)
