"""What passes between a running attempt and its worker, besides storage calls."""

from __future__ import annotations


class StepLink:
    """Connects a running attempt with its worker. Any thread may use it."""

    def __init__(self, attempt: int = 1, started: float = 0.0) -> None:
        self.attempt = attempt
        self.started = started
        """The start of the run, in seconds since 1970."""
        self.ended = False
        self.progress: tuple[float, float | None] | None = None

    def sync(self) -> None:
        """Exchange `ended` and `progress` with the worker, if that is in another process."""
