"""The settings and peer results that all benchmark rows share."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from attrs import define, field

from benchmarks import peers
from benchmarks.report import Beside, Figure

_T = TypeVar("_T")
PUBLISHED = {
    "etcd writes": 3000.0,
    "Celery p50": 9.7,
    "Celery rate": 150.0,
    "Dask p50": 23.0,
    "Dask rate": 234.0,
    "Ray p50": 2.9,
    "Ray rate": 518.0,
}
"""The figures of November 2026, used where a peer is not installed."""


@define
class Bench:
    """How long each row is measured, and where progress is printed."""

    seconds: float = 1.0
    """Length of one measurement."""
    turns: int = 3
    writes: int = 1_000_000
    """Of the memory row. By a fifth of fewer not all is there yet that is always there under such a load."""
    with_peers: bool = True
    peers_python: str = ""
    """The interpreter that has Celery, Dask and Ray."""
    notes: list[str] = field(factory=list)

    def etcd(self) -> Beside:
        """Return the rate of etcd with fsync; the published one where it is not installed."""
        name = "etcd, 3 nodes, put"
        if self.with_peers:
            try:
                return Beside(name, Figure(peers.etcd_writes(self.seconds * self.turns).rate, "/s"))
            except peers.Missing as missing:
                self.note(f"etcd is left out: {missing}")
        return Beside(name, Figure(PUBLISHED["etcd writes"], "/s"), measured=False)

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
