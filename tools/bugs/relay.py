"""Deliberate bugs in the outbox's relay, each of which `tools.sweeps.relay` must find."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from dida.errors import DidaError
from dida.sql.batches import Batch
from dida.sql.cleanup import Cleanup
from dida.sql.envelope import Envelope
from tools.bugs.deliberate import Bug, around
from tools.bugs.ledger import TASKS
from tools.sweeps.relay import RelaySimulation

RELAY = TASKS | {"tasks": "0", "faults": "8"}


def _sent_without_a_reply(send: Any, batch: Batch, items: Any) -> None:
    try:
        send(batch, items)
    except DidaError:
        batch._outcomes.sent += [item.row for item in items]


def _under_a_new_key(request_at: Any, envelope: Envelope, now: float) -> Any:
    request = request_at(envelope, now)
    return replace(request, id=f"{request.id}{round(now * 1000)}")


def _none_without_a_reply(kept_runs: Any, cleanup: Cleanup, runs: Any) -> Any:
    try:
        return kept_runs(cleanup, runs)
    except DidaError:
        return set()


RELAY_BUGS = tuple(
    Bug(f"relay: {name}", patches, RELAY, RelaySimulation)
    for name, patches in (
        ("a row is marked without a reply", around(Batch, "_send", _sent_without_a_reply)),
        ("each sending has a new key", around(Envelope, "request_at", _under_a_new_key)),
        ("receipts are deleted without a reply", around(Cleanup, "_kept_runs", _none_without_a_reply)),
    )
)
