"""Orders the transactions that one replica coordinates, so that only one runs for each key at a time."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping

from dida.storage.replication.commit.transaction import OpenTransaction


class TransactionQueues:
    """One queue for each key. A transaction starts when it is first in the queues of all its keys.

    Invariant: any two transactions are in the same order in all queues, because each enters all its queues at once. So
    no transaction deadlocks or starves. A membership change empties the queues.
    """

    def __init__(self) -> None:
        self._queues: dict[str, deque[OpenTransaction]] = {}
        self._behind: dict[OpenTransaction, int] = {}
        self._by_id: dict[str, OpenTransaction] = {}
        self.open: Mapping[OpenTransaction, int] = self._behind
        """All transactions in the order of their arrival, each with the number of queues in which it is not first."""
        self.by_id: Mapping[str, OpenTransaction] = self._by_id
        """The newest transaction with each update id."""

    def lengths(self, keys: Iterable[str]) -> dict[str, int]:
        """Return the queue length for each of these keys. Keys without a queue are omitted."""
        return {key: len(self._queues[key]) for key in keys if key in self._queues}

    def add(self, txn: OpenTransaction) -> bool:
        """Queue a transaction, and return True if it can start."""
        behind = 0
        for key in txn.keys:
            if key in self._queues:
                self._queues[key].append(txn)
                behind += 1
            else:
                self._queues[key] = deque((txn,))

        self._behind[txn] = behind
        if txn.op.id is not None:
            self._by_id[txn.op.id] = txn
        return not behind

    def remove(self, txn: OpenTransaction) -> list[OpenTransaction]:
        """Remove a transaction from its queues, and return the transactions that can start as a result."""
        del self._behind[txn]
        if txn.op.id is not None and self._by_id.get(txn.op.id) is txn:
            del self._by_id[txn.op.id]

        ready = []
        for key in txn.keys:
            queue = self._queues[key]
            was_first = queue[0] is txn
            queue.remove(txn)
            if not queue:
                del self._queues[key]
            elif was_first:
                self._behind[queue[0]] -= 1
                if not self._behind[queue[0]]:
                    ready.append(queue[0])
        return ready

    def clear(self) -> None:
        """Remove all transactions."""
        self._queues.clear()
        self._behind.clear()
        self._by_id.clear()
