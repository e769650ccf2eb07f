"""What passes between a running attempt and its worker, besides storage calls."""

from __future__ import annotations

import decimal
from collections.abc import Callable
from enum import IntEnum

from dida.functions.warnings import add_warning, collector
from dida.wire.grammar import MAX_LINE


def separate_decimal_context() -> None:
    """Stop sharing the decimal precision: a copy of a `contextvars.Context` still has the same mutable object."""
    decimal.setcontext(decimal.getcontext().copy())


class Durability(IntEnum):
    """What kind of run a step belongs to."""

    PLAIN = 0
    DURABLE = 1
    """Its leader is too old for `dida.functions.live`."""
    LIVE = 2


class StepLink:
    """Connects a running attempt with its worker. Any thread may use it."""

    def __init__(
        self,
        attempt: int = 1,
        started: float = 0.0,
        scheduled: float = 0.0,
        form: str = "",
        durability: int = 0,
        caller: str = "",
        blobs: str = "",
        room: int = MAX_LINE,
    ) -> None:
        self.room = room
        """The bytes that are left for the step's output on the line that carries its run."""
        self.blobs = blobs
        """The location of the blob store; empty if there is none."""
        self.durability = durability
        self.caller = caller
        """The id of the flow that has called the step's run, if one has."""
        self.emit: Callable[[str, tuple[str, ...]], object] = lambda value, once: None
        """Passes on an item, with the names of the calls of `once` that it is inside, and returns at once."""
        self.attempt = attempt
        self.started = started
        """The start of the run, in seconds since 1970."""
        self.scheduled = scheduled
        """The time of a schedule that the run stands for; 0 if it has none."""
        self.form = form
        """How the step's input was encoded (`dida.functions.signature`)."""
        self.operator = ""
        self.warnings: list[str] = []
        self.ended = False
        self.progress: tuple[float, float | None] | None = None

    @property
    def arguments(self) -> tuple[int, float, float, str, int, str, str, int]:
        """Those for the same link in another process."""
        return (
            self.attempt,
            self.started,
            self.scheduled,
            self.form,
            int(self.durability),
            self.caller,
            self.blobs,
            self.room,
        )

    def enter(self, operator: str) -> None:
        """Begin the attempt in the current context, which must be a copy that is its own."""
        self.operator = operator
        collector.set(lambda text: add_warning(self.warnings, f"{operator}: {text}"))
        separate_decimal_context()

    def sync(self) -> None:
        """Exchange `ended` and `progress` with the worker, if that is in another process."""
