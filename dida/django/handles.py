"""The ids of results whose run is not known yet, because the task is stored later and may then join another run.

Such an id stands for the idempotency key of the task's request. The ledger knows which run has answered that key.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dida.protocols.wire.run_ids import handle_for, key_of_handle, own_run

if TYPE_CHECKING:
    from dida.client.sync import Client

__all__ = ["handle_for", "joined_run", "own_run"]


def joined_run(client: Client, id: str) -> str | None:
    """Return the id of the run that a result's task has joined, as a scheduler of release 0.6 finds it.

    Raises DidaError.
    """
    key = key_of_handle(id)
    runs = client.runs(key=key).runs if key else []
    return str(runs[0]["run"]) if runs else None
