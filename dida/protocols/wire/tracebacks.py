"""Prepares a run's traceback for people, and finds its copies in the run's output, where Celery and Django log one."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

OMITTED = "(The traceback is shown above.)"
CLASS_NOTE = "exception class: "
"""The prefix of the line that gives clients the import path of a Django task's exception.

That line ends the stored traceback. Exception groups and frozen exceptions do not get one.
"""
COMPARED_WIDTH = 200
"""How many characters of an exception's line are compared. A long message may have been truncated."""

_CLASS_NOTE = re.compile(rf"\n{CLASS_NOTE}\S+(?=\Z|\n\n)")
_FRAME = re.compile(r'[ |]*File "')
_REPEATED = re.compile(r"[ |]*\[Previous line repeated ")
_HEADER = re.compile(r"[ |+]*(Exception Group )?Traceback \(most recent call last\):$")


def without_class_note(traceback: str) -> str:
    """Return a traceback without its `exception class:` line, which is only meant for programs."""
    return _CLASS_NOTE.sub("", traceback)


def without_traceback(output: str, traceback: str) -> str:
    """Replace each copy of a traceback with a note."""
    lines = output.split("\n")
    for copy in reversed(find_copies(lines, traceback)):
        lines[copy] = [OMITTED]
    return "\n".join(lines)


def find_copies(lines: Sequence[str], traceback: str) -> list[slice]:
    """Return where the lines repeat a traceback.

    A copy may have more outer frames, so it is recognized by its innermost frame and its exception.
    """
    original = traceback.split("\n")
    ending = _ending(original, slice(0, len(original)))
    if not ending:
        return []
    return [block for block in _blocks(lines, set(original)) if _ending(lines, block) == ending]


def _blocks(lines: Sequence[str], known: set[str]) -> Iterator[slice]:
    """Yield each traceback, as far as it consists of frames and `known` lines."""
    end = 0
    for start, line in enumerate(lines):
        if start >= end and (_HEADER.match(line) or _FRAME.match(line)):
            end = _end_of_block(lines, start, known)
            yield slice(start, end)


def _end_of_block(lines: Sequence[str], start: int, known: set[str]) -> int:
    end = start + 1 if _HEADER.match(lines[start]) else start
    while end < len(lines):
        line = lines[end]
        begins_another = line.startswith("Traceback (") and lines[end - 1]  # a chained one follows an empty line
        if _FRAME.match(line):
            end = _end_of_frame(lines, end)
        elif line in known and not begins_another:
            end += 1
        else:
            break
    return end


def _ending(lines: Sequence[str], block: slice) -> tuple[str, str] | None:
    """Return a block's innermost frame and the beginning of the exception that follows it."""
    for at in reversed(range(block.start, block.stop)):
        if _FRAME.match(lines[at]):
            end = _end_of_frame(lines, at)
            exception = lines[end] if end < len(lines) else ""
            return lines[at], exception[:COMPARED_WIDTH].rstrip()
    return None


def _end_of_frame(lines: Sequence[str], start: int) -> int:
    """Return the index after the frame that begins at `start`. Its source lines are indented further."""
    end = start + 1
    while end < len(lines) and (_indent(lines[end]) > _indent(lines[start]) or _REPEATED.match(lines[end])):
        end += 1
    return end


def _indent(line: str) -> int:
    return len(line) - len(line.lstrip(" |"))
