"""What `--diagram` collects during a script, and the file that it writes."""

from __future__ import annotations

import os
from pathlib import Path

from dida.console.puppetmaster.monitoring.svg import draw
from dida.errors import UserError
from dida.protocols.wire.monitor import Event

MAX_EVENTS = 1000
"""The most events that a diagram shows. It counts the later ones."""


def check_path(path: str) -> None:
    """Raise UserError if a diagram cannot be written there, so that no script is played in vain."""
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
    """The events for the diagram at `path`."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.title = ""
        self.roles: dict[str, str] = {}
        """The role of each node that gets a lifeline, by id."""
        self.events: list[Event] = []
        self.left_out = 0

    def add(self, event: Event) -> None:
        """Append an event, or count it if the diagram is full."""
        if len(self.events) < MAX_EVENTS:
            self.events.append(event)
        else:
            self.left_out += 1

    def clear(self) -> None:
        """Begin anew."""
        self.roles.clear()
        self.events.clear()
        self.left_out = 0

    def write(self) -> None:
        """Write the file. Raises UserError."""
        try:
            Path(self.path).write_text(draw(self.title, self.roles, self.events, self.left_out), encoding="utf-8")
        except OSError as problem:
            raise UserError(f"cannot write the diagram {self.path}: {problem.strerror}") from None
