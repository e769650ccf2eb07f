"""The ids of results whose run is not known yet, because the task is stored later and may then join another run.

Such an id stands for the idempotency key of the task's request. The ledger knows which run has answered that key.
"""

from __future__ import annotations

import re

from dida.client.sync import Client
from dida.protocols.wire.run_ids import outbox_run_id
from dida.protocols.wire.runs import OUTBOX_KEY

PREFIX = "k-"
_HANDLE = re.compile(rf"{PREFIX}[0-9a-f]{{32}}")


def handle_for(key: str) -> str:
    """Return the id of the result for a key from `dida.sql.sender.new_key`."""
    return PREFIX + key.removeprefix(OUTBOX_KEY)


def own_run(id: str) -> str:
    """Return the id that a result's run has unless its task has joined another run."""
    key = _key_of(id)
    return outbox_run_id(key) if key else id


def joined_run(client: Client, id: str) -> str | None:
    """Return the id of the run that a result's task has joined, if the system still knows it. Raises DidaError."""
    key = _key_of(id)
    runs = client.runs(key=key).runs if key else []
    return str(runs[0]["run"]) if runs else None


def _key_of(id: str) -> str | None:
    return OUTBOX_KEY + id.removeprefix(PREFIX) if _HANDLE.fullmatch(id) else None
