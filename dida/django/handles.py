"""Resolves the ids of Django task results whose run was unknown when they were enqueued.

A `unique` task that is sent later, after a commit, may be merged into ("join") an existing run. Its result id therefore
stands for the idempotency key of its request, and the scheduler's ledger knows which run has answered that key.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from dida.protocols.wire.run_ids import key_of_handle

if TYPE_CHECKING:
    from dida.client.sync import Client


def joined_run(client: Client, id: str) -> str | None:
    """Return the id of the run that has answered a `unique` task's request, or None. Raises DidaError.

    That may be an existing run that the task was merged into. `id` is the task's result id, which stands for an
    idempotency key. The run is found by listing the runs with that key.
    """
    key = key_of_handle(id)
    runs = client.runs(key=key).runs if key else []
    return str(runs[0]["run"]) if runs else None
