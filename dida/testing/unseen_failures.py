"""Finds the failed runs that a test has never looked at."""

from __future__ import annotations

from typing import Any

from dida.client.results import RunInfo
from dida.protocols.wire.history import DeleteRuns
from dida.protocols.wire.messages import Ok, Reply, Request
from dida.protocols.wire.results import GetResults
from dida.protocols.wire.runs import TASK_ID, ListRuns, Result
from dida.scheduler.executions.executions import Executions
from dida.scheduler.ledger.store.rows import FAILED


class UnseenFailures:
    """Tracks the replies that a test receives, to find the failed runs that it never looked at."""

    def __init__(self, executions: Executions) -> None:
        self._executions = executions
        self._seen_runs: set[str] = set()
        self._seen_result_keys: set[str] = set()

    def on_reply(self, request: Request, reply: Reply) -> None:
        """Mark as seen the runs whose outcome a reply shows."""
        if not isinstance(reply, Ok):
            return
        match request:
            case Result():
                self._seen_runs.add(reply.object["run"])
            case ListRuns() if not isinstance(request, DeleteRuns):
                self._seen_runs.update(run.run for run in map(RunInfo, reply.object["runs"]) if run.phase == FAILED)
            case GetResults():
                self._seen_result_keys.update(reply.object["results"])

    def descriptions(self) -> list[str]:
        """Return a line for each unseen failed run, oldest first. Expected errors and workflows' calls are left out.

        It reads only the first page of the listing, which has at most the newest 1,000 failed runs.
        """
        listing: dict[str, Any] = self._executions.listing(ListRuns(phase="failed", expected=False), None)
        unseen = [run for run in reversed(listing["runs"]) if not self._is_seen(run)]
        return [f"run {run['run']} failed: {run['reason']}" for run in unseen]

    def _is_seen(self, run: dict[str, Any]) -> bool:
        if run["run"] in self._seen_runs:
            return True
        task_id = run.get("tags", {}).get(TASK_ID)
        return task_id is not None and any(key.endswith(task_id) for key in self._seen_result_keys)
