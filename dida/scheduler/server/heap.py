"""Keeps the garbage collector from stalling a leader that loads a large ledger (its table of durable runs).

A full collection visits every row, and cannot be cut into slices. On a slow machine it would outlast the lease. Rows
that are frozen are never visited, and are still freed when they are deleted. Only cycles among them stay, such as that
of the ledger itself, so one full collection follows when the term is over and there is no lease to renew.
"""

from __future__ import annotations

import gc

from dida.scheduler.ledger.leading.leadership import Leadership

MIN_ROWS_TO_FREEZE = 10_000
"""How many rows of a ledger must be loaded before `gc.freeze` hides them from the garbage collector."""


class LedgerHeap:
    """Hides a large ledger from the garbage collector, with `gc.freeze`, until the leader's term is over."""

    def __init__(self) -> None:
        self._frozen_term: int | None = None

    def tick(self, state: Leadership) -> None:
        """Call `gc.freeze` while a large ledger loads, and unfreeze and collect it once the leader's term is over."""
        has_rows = state.loading is not None or state.ledger is not None
        term = state.leader.term if has_rows and state.leader is not None else None
        if self._frozen_term not in (None, term):
            self._frozen_term = None
            gc.unfreeze()
            gc.collect()
        if state.loading is not None and state.loading.rows >= MIN_ROWS_TO_FREEZE:
            self._frozen_term = term
            gc.freeze()
