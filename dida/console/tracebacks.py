"""Removes the copies of a run's traceback from its output, where Celery and Django log one."""

from __future__ import annotations

import re

OMITTED = "(The traceback is shown above.)"
_FRAMES = re.compile(
    r'^(?:Traceback \(most recent call last\):\n)?  File ".*\n(?:  .*\n)*(?P<exception>.*)', re.MULTILINE
)


def without_traceback(output: str, traceback: str) -> str:
    """Replace each copy with a note. A copy may have more outer frames, so only its end is compared."""
    shown = {_ending(found) for found in _FRAMES.finditer(traceback)}
    return _FRAMES.sub(lambda found: OMITTED if _ending(found) in shown else found[0], output)


def _ending(frames: re.Match[str]) -> tuple[str, str]:
    """Return the innermost frame's place and the exception's first line."""
    return frames[0].rpartition('  File "')[2].partition("\n")[0], frames["exception"]
