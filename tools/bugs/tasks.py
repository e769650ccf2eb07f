"""Deliberate bugs in labels, pools, results and revocations, each of which the simulator must find."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from dida.scheduler.executions.catalog import Catalog
from dida.scheduler.executions.pools import Pools
from dida.scheduler.ledger.ended.results import Results
from dida.scheduler.ledger.ledger import Ledger
from dida.scheduler.ledger.life.jobs import Jobs
from dida.scheduler.ledger.life.tasks import Tasks
from dida.scheduler.ledger.queueing.labels import LabelledSteps
from tools.bugs.deliberate import Bug, around
from tools.bugs.ledger import TASKS

LONG = TASKS | {"faults": "10"}
"""Leaves time for a takeover."""


def _any_worker(catalog: Catalog, operator: str, workers: Any) -> Any:
    return workers


def _always_free(pools: Pools, workers: Any, run: Any = None) -> dict[str, int]:
    return dict.fromkeys(workers, 1)


def _from_any_attempt(put_result: Any, ledger: Ledger, request: Any) -> Any:
    return put_result(ledger, replace(request, attempt=None))


def _saved_at_once(put: Any, results: Results, *arguments: Any) -> Any:
    weight = put(results, *arguments)
    results.saved = results.revision
    return weight


def _revocations_are_lost(load: Any, jobs: Jobs) -> Any:
    yield from load(jobs)
    jobs.tasks._revoked.clear()


TASK_BUGS = tuple(
    Bug(f"tasks: {name}", patches, plan)
    for name, patches, plan in (
        ("an operator's label is ignored", ((Catalog, "able", _any_worker),), TASKS),
        ("a queue's label is ignored", ((LabelledSteps, "of_queue", lambda *rest: ""),), TASKS),
        ("a busy pool gets another step", ((Pools, "free", _always_free),), TASKS),
        ("a superseded attempt stores its result", around(Ledger, "put_result", _from_any_attempt), TASKS),
        ("readers see uncommitted results", around(Results, "put", _saved_at_once), TASKS),
        ("revocations are not inherited", around(Jobs, "load", _revocations_are_lost), LONG),
        ("a revocation interrupts a running task", ((Tasks, "_stage", lambda *rest: "reserved"),), TASKS),
    )
)
