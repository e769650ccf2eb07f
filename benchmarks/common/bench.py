"""The settings and peer results that all benchmark rows share."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import TypeVar

from attrs import define, field

from benchmarks.common import peers

_T = TypeVar("_T")


@define
class Bench:
    """How long each row is measured, and where progress is printed."""

    seconds: float = 1.0
    """Length of one measurement."""
    turns: int = 3
    writes: int = 1_000_000
    """Of the memory row. By a fifth of fewer not all is there yet that is always there under such a load."""
    backlog: int = 100_000
    """Queued runs and sleeping flows. The largest `map` and the backlog of large tasks are a tenth of this."""
    tasks: int = 300_000
    """The Celery tasks that age a system. The row of ended workflows has a twentieth as many of those."""
    simulate: bool = False
    """True if simulated workers do most of the ageing after its first third."""
    with_peers: bool = True
    peers_python: str = ""
    """The interpreter that has the peers' Python packages."""
    old_clone: Path | None = None
    """A clone of older code with a ready `.venv`, for the rows whose targets are ratios to it."""
    notes: list[str] = field(factory=list)

    def scaled(self, per_second: int) -> int:
        """Return the number of requests in one measurement."""
        return max(1, int(per_second * self.seconds))

    def peer(self, stack: ExitStack, name: str, peer: AbstractContextManager[_T]) -> _T | None:
        """Run a peer until the stack closes. If it is missing, note why and return None."""
        if self.with_peers:
            try:
                return stack.enter_context(peer)
            except peers.Missing as missing:
                self.note(f"{name} is left out: {missing}")
        return None

    def note(self, problem: object) -> None:
        """Print a note once."""
        if str(problem) not in self.notes:
            self.notes.append(str(problem))

    def in_turns(self, *sides: Callable[[], _T]) -> list[list[_T]]:
        """The loads of each side, A B A B …"""
        found: list[list[_T]] = [[] for _ in sides]
        for _ in range(self.turns):
            for side, load in zip(sides, found, strict=True):
                load.append(side())
        return found

    def chain_peer(self, name: str, at_once: int) -> peers.ChainLoad | None:
        """Return what a peer makes of chains, if it is installed."""
        if self.with_peers:
            try:
                return peers.chains(name.lower(), at_once, *([self.peers_python] if self.peers_python else []))
            except peers.Missing as missing:
                self.note(f"{name} is left out: {missing}")
        return None
