"""Tab completion for the console: finds the commands, node ids or files that the last word may become.

A command's usage line says what is allowed at each position, so a new command needs no code here.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence

from attrs import frozen

from dida.console.words import Word, as_string, quoted, words_of

COMMAND = "COMMAND"
USAGE = "USAGE"


@frozen
class Completion:
    """The words that the last word of a line may become."""

    start: int
    """The index in the line at which the last word begins."""
    words: tuple[str, ...]

    def common(self) -> str:
        """Return the longest common beginning of the words."""
        first, last = min(self.words, default=""), max(self.words, default="")
        same = [one == other for one, other in zip(first, last, strict=False)]
        return first[: same.index(False) if False in same else len(same)]


def expected(before: Sequence[str], usages: Iterable[str]) -> tuple[str, tuple[str, ...]]:
    """Return what may follow the words `before`, according to their command's usage line.

    The result is the next placeholder, such as `ID`, and the flags that have not been used yet. The placeholder is ""
    if no further argument is expected.
    """
    if not before:
        return COMMAND, ()
    for usage in usages:
        name, *places = usage.replace("[", " ").replace("]", " ").split()
        if name.lower() == before[0].lower():
            words = [place for place in places if not place.startswith("--")]
            given = sum(not word.startswith("--") for word in before[1:])
            flags = tuple(place for place in places if place.startswith("--") and place not in before)
            if given < len(words):
                return words[given], flags
            return words[-1] if words and words[-1].endswith("…") else "", flags
    return "", ()


def complete(text: str, known: Callable[[str, str, str], Iterable[str]]) -> Completion:
    """Return the words that the last word of `text` may become.

    `known(command, placeholder, prefix)` returns the candidates for a placeholder of a usage line. For the placeholder
    `USAGE`, it returns the usage lines of all commands.
    """
    words = words_of(text)
    ended = not words or (text[-1:].isspace() and not words[-1].problem)
    typed = Word(len(text), "", "") if ended else words.pop()
    last, before = typed.text, [word.text for word in words]
    usages = list(known("", USAGE, ""))
    place, flags = expected(before, usages)
    if place == COMMAND:
        names = [*known(before[0].lower(), place, last)] if before else []
        names = names or [name for name, *_ in map(str.split, usages)]
        found = [name for name in names if name.lower().startswith(last.lower())]
    else:
        offers = [*known(before[0].lower(), place, last)] if place else []
        offers += flags if last or not place else ()
        found = sorted({word for word in offers if word.startswith(last)})
    if typed.written.startswith('"') or any(quoted(word) != word for word in found):
        found = [as_string(word) for word in found]
    return Completion(typed.start, tuple(found))
