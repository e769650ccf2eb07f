"""Receipts for the signals and requests that a flow has read.

Until they expire, they identify a duplicate even after the flow's history and replies have dropped the original.
"""

from __future__ import annotations

from dida.protocols.wire.call_ids import is_generated
from dida.scheduler.ledger.ended.receipts import receipt_id

WAS_READ = "read"
"""The text of the receipt for a signal or request that a flow has read."""


def request_receipt(run: str, id: str) -> str:
    """Return the id of the receipt which records that a flow has read a request.

    The request's `id` consists of `?NAME`, a newline, and its idempotency key.
    """
    return receipt_id(is_generated(id.partition("\n")[2]), run, id)


def signal_receipt(run: str, id: str, name: str) -> str:
    """Return the id of the receipt which records that a flow has read a signal or request.

    A signal's `id` is its idempotency key, plus its name if a signal with another name had that key too. The history
    may forget such a clash, so both forms get the same receipt.
    """
    if id.startswith(f"?{name}\n"):
        return request_receipt(run, id)
    key = id.removesuffix(f"\n{name}")
    return receipt_id(is_generated(key), run, name, key)
