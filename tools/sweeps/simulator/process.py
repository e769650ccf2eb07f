"""A simulated worker or scheduler process."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from attrs import Factory, define

from dida.protocols.wire.messages import Reply

Later = Callable[[Callable[[Reply], None]], None]
"""A deferred reply: a function that takes a callback, and calls it once the reply is ready."""


@define(eq=False)
class Process:
    """A simulated worker or scheduler process, which can die, restart and pause. `life` counts its restarts."""

    name: str
    life: int = 0
    alive: bool = True
    paused: bool = False
    paused_at: float = 0.0
    death_noticed_at: float = float("-inf")
    """The last time at which a scheduler noticed that this process had died."""
    backlog: deque[tuple[int, Callable[[], None]]] = Factory(deque)

    @property
    def incarnation(self) -> str:
        return f"{self.name}.{self.life}"

    def do(self, life: int, work: Callable[[], None]) -> None:
        """Call `work` in this process: now, or when the process resumes from a pause.

        The work is dropped if the process is dead, or if its restart count no longer equals `life`.
        """
        if not self.alive or life != self.life:
            return
        if self.paused:
            self.backlog.append((life, work))
        else:
            work()

    def resume(self) -> None:
        self.paused = False
        while self.backlog and not self.paused:
            self.do(*self.backlog.popleft())
