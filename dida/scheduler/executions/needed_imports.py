"""Decides which worker imports an operator of the workers' own code, when a run needs the operator's spec.

An import may hang or crash its worker. So one worker is asked at a time, and all of them only once it has failed.
"""

from __future__ import annotations

from collections.abc import Collection

from dida.scheduler.executions.declared_code import DeclaredCode


class NeededImports:
    """What each worker has been asked to import."""

    def __init__(self, declared: DeclaredCode) -> None:
        self._declared = declared
        self._asked: dict[str, frozenset[str]] = {}
        self._suspect: set[str] = set()

    def has_more_for(self, worker: str, offered: Collection[str]) -> bool:
        """Return True if a worker should now be asked to import more of the operators that it has `offered`."""
        new = self._declared.needed - self._asked.get(worker, frozenset())
        return any(name in offered and self._is_free(name) for name in new)

    def assign(self, worker: str, offered: Collection[str] | None) -> tuple[tuple[str, ...], tuple[str, ...]]:
        """Choose the operators that a worker is asked to import.

        Return these operators, and the suspect ones among them. An operator is suspect if some worker was lost while
        importing it. `offered` is None for a busy worker, which gets no new operators.
        """
        before = self._asked.pop(worker, frozenset())
        possible = self._declared.needed.intersection(before if offered is None else offered)
        names = sorted(name for name in possible if name in before or self._is_free(name))
        if names:
            self._asked[worker] = frozenset(names)
        self._suspect = {name for name in self._suspect if not self._declared.listed(name, "").is_complete}
        return tuple(names), tuple(name for name in names if name in self._suspect)

    def on_lost(self, worker: str) -> None:
        """Let other workers take over the imports of a lost or silent worker.

        Those imports are marked as suspect, because one of them may have crashed or hung the worker.
        """
        self._suspect |= self._asked.pop(worker, frozenset()) & self._declared.needed

    def _is_free(self, name: str) -> bool:
        has_failed = bool(self._declared.listed(name, "").problem)
        return has_failed or not any(name in asked for asked in self._asked.values())
