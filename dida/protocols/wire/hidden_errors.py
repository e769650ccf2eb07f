"""Removes the messages of errors from reasons and tracebacks, and keeps their types and frames.

A stored run has only these texts, and a message may look like anything. So the functions keep what they recognize,
and drop the rest.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

HIDDEN = "(hidden)"
"""The placeholder for a value that must not be shown."""
FAILED_COMPENSATION = "; a compensation failed"
"""The text that is appended to a flow's failure reason if one of its compensations has failed too."""

_FAILED_CALL = re.compile(r"(?:\S+ )?failed(?: at [^:]+ line \d+)?: \S+ raised [^\s:]+")
_SEPARATOR = re.compile(r":\s|\n")
_TRIES = re.compile(r" \(tried \d+ times\)(?=;|$)")

_HEADING = re.compile(r"(run \S+: )(.*)")
_HEADER = re.compile(r"( +[|+] )?(?:Exception Group )?Traceback \(most recent call last\):")
_FRAME = re.compile(r'( +\| )?  File "[^"]+", line \d+(, in \S+)?')
_EXCEPTION = re.compile(r"( +\| )?([\w.<>]+)(:.*)?")
_BETWEEN = re.compile(
    r"( +\| )?(The above exception was the direct cause of the following exception:"
    r"|During handling of the above exception, another exception occurred:"
    r"|The failure of that call caused the following exception:)"
    r"| +(\+-)?\+-{16}( (\d+|\.\.\.) |-{4})-{16}"
)
_GAP = re.compile(r" … [\d,]+ characters more … ")


def hide_reason(reason: str) -> str:
    """Return a failure reason with its error message replaced by `HIDDEN`.

    The message begins after the first `: ` or line break. A reason that has neither is returned unchanged. If the
    reason is a flow's failed call, the text up to the error's type stays.
    """
    separator = _SEPARATOR.search(reason)
    if separator is None:
        return reason
    call = _FAILED_CALL.match(reason)
    end = call.end() if call else separator.start()
    tries = _TRIES.search(reason, end)
    compensation = FAILED_COMPENSATION if FAILED_COMPENSATION in reason[end:] else ""
    return f"{reason[:end]}: {HIDDEN}{tries[0] if tries else ''}{compensation}"


def message_in(reason: str) -> str:
    """Return the error message that `hide_reason` removes from a failure reason, or an empty string."""
    before, is_hidden, _ = hide_reason(reason).partition(f": {HIDDEN}")
    message = reason[len(before) :].removeprefix(":").lstrip() if is_hidden else ""
    return _TRIES.split(message.partition(FAILED_COMPENSATION)[0])[0]


def hide_traceback(traceback: str) -> str:
    """Return a traceback without the messages and notes of its exceptions."""
    return "\n".join(_kept_lines(traceback.split("\n"))).strip("\n")


def _kept_lines(lines: list[str]) -> Iterator[str]:
    expected = "exception"
    margin = ""  # that of the frames, inside an exception group
    has_source = False
    for line in lines:
        header, frame = _HEADER.fullmatch(line), _FRAME.fullmatch(line)
        if _BETWEEN.fullmatch(line):
            yield line if line.startswith(" ") else f"\n{line}\n"
            expected = "exception"
        elif expected == "message":
            continue
        elif header:
            yield line
            expected, margin, has_source = "frames", (header[1] or "").replace("+", "|"), False
        elif frame:
            yield line
            # Without a function, it is the place of a SyntaxError, and what follows is the text that was parsed.
            expected, margin, has_source = "frames", frame[1] or "", bool(frame[2])
        elif expected == "frames" and line.startswith(f"{margin}  "):
            if _GAP.search(line):  # the text goes on anywhere, perhaps inside a message
                expected = "any frame"
            elif has_source:
                yield line
        elif expected != "frames" and (heading := _HEADING.fullmatch(line)):
            yield heading[1] + hide_reason(heading[2])
            expected = "any frame"
        elif expected != "any frame" and line.strip(" |"):
            if exception := _EXCEPTION.fullmatch(line):
                yield f"{exception[1] or ''}{exception[2]}{f': {HIDDEN}' if exception[3] else ''}"
            expected = "message"
