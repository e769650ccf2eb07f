"""Receipts for the signals and requests that a flow has read.

They identify a duplicate even after the flow's history and replies have dropped the original. They expire, and may be
dropped early or left out for lack of room.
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
    """Return the id of the deduplication record (*receipt*) for a signal or request that a flow has read.

    A signal's `id` is its idempotency key. Its name is appended if a differently named signal has used that key too.
    The receipt is the same with or without that suffix, because the flow's history may forget the other signal.
    """
    if id.startswith(f"?{name}\n"):
        return request_receipt(run, id)
    key = id.removesuffix(f"\n{name}")
    return receipt_id(is_generated(key), run, name, key)
