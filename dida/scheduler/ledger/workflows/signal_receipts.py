"""Receipts for the signals and requests that a flow has read.

They still identify a duplicate after the flow's history and replies have dropped the original.
"""

from __future__ import annotations

from dida.protocols.wire.call_ids import is_generated
from dida.scheduler.ledger.ended.receipts import receipt_id

WAS_READ = "read"
"""The text of the receipt for a signal or request that a flow has read."""


def request_receipt(run: str, id: str) -> str:
    """Return the id of the receipt for a request, whose own id is `?NAME`, a newline and its key."""
    return receipt_id(is_generated(id.partition("\n")[2]), run, id)


def signal_receipt(run: str, id: str, name: str) -> str:
    """Return the id of the receipt for a signal, which may be a request.

    A signal's id ends with its name only if a signal of another name had the same key. The history may forget that.
    """
    if id.startswith(f"?{name}\n"):
        return request_receipt(run, id)
    key = id.removesuffix(f"\n{name}")
    return receipt_id(is_generated(key), run, name, key)
