"""Collects the events of a script for `--diagram`, and writes them to an SVG file as a sequence diagram."""

from __future__ import annotations

import os
from collections import Counter
from pathlib import Path

from dida.console.puppetmaster.monitoring.repeats import Repeats
from dida.console.puppetmaster.monitoring.svg import draw
from dida.errors import UserError
from dida.protocols.wire.monitor import Event

MAX_EVENTS = 1000
"""The most events that a diagram shows. Later events are only counted."""


def check_path(path: str) -> None:
    """Raise UserError if a diagram cannot be written to `path`, so that no script is played in vain."""
    folder = os.path.dirname(path) or os.curdir
    if not path.lower().endswith(".svg"):
        raise UserError(f"--diagram {path}: the diagram is an SVG image, so end its name with .svg")
    if os.path.isdir(path):
        raise UserError(f"--diagram {path}: that is a folder, so name a file")
    if not os.path.isdir(folder):
        raise UserError(f"--diagram {path}: there is no folder {folder}")
    if not os.access(path if os.path.exists(path) else folder, os.W_OK):
        raise UserError(f"--diagram {path}: permission denied, so choose another place")


class Diagram:
    """Collects the events of a sequence diagram, and writes the diagram to the file `path`."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.title = ""
        self.roles: dict[str, str] = {}
        """The role of each node, by id."""
        self.events: list[Event] = []
        self.left_out = 0
        self._counts: Counter[int] = Counter()
        """How often each of `events` has happened."""
        self._repeats = Repeats()

    def add(self, event: Event) -> None:
        """Append an event, or only count it if it is a repeat or the diagram is full."""
        row = MAX_EVENTS if self.left_out else self._repeats.row_for(event, len(self.events))
        if row == MAX_EVENTS:
            self.left_out += 1
            return
        if row == len(self.events):
            self.events.append(event)
        self._counts[row] += 1

    def clear(self) -> None:
        """Discard all events and nodes that have been collected so far."""
        self.roles.clear()
        self.events.clear()
        self.left_out = 0
        self._counts.clear()
        self._repeats = Repeats()

    def write(self) -> None:
        """Write the file. Raises UserError."""
        image = draw(self.title, self.roles, self.events, self.left_out, self._counts)
        try:
            Path(self.path).write_text(image, encoding="utf-8")
        except OSError as problem:
            raise UserError(f"cannot write the diagram {self.path}: {problem.strerror}") from None
