"""Detects when nearly all failures with one cause happened on one worker, whose machine may then be to blame."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

from dida.scheduler.executions.catalog import Catalog
from dida.scheduler.executions.fleet import Places

MAX_EXAMINED_RUNS = 200
"""How many of a cause's newest failed runs are examined."""
MIN_FAILED_RUNS = 5
NEARLY_ALL = 0.9


class FailedStep(NamedTuple):
    operator: str | None
    worker: str | None


def usual_worker(steps: Sequence[FailedStep], catalog: Catalog, workers: Places) -> dict[str, Any]:
    """Return a `mostly_on` field that names the worker on which nearly all of the steps failed.

    Return no field if there is no such worker, or no other worker could have run the steps. At least `MIN_FAILED_RUNS`
    steps are needed. Workflows are not counted, since they fail wherever their calls have failed.
    """
    code = catalog.declared.current
    tasks = [it for it in steps if it.operator and it.worker and not catalog.declared.listed(it.operator, code).is_flow]
    if len(tasks) < MIN_FAILED_RUNS:
        return {}
    ((step, count),) = Counter(tasks).most_common(1)
    has_others = any(each != step.worker for each in catalog.of(code).able(step.operator or "", workers))
    if count < NEARLY_ALL * len(tasks) or not has_others:
        return {}
    return {"mostly_on": {"worker": step.worker, "runs": count, "of": len(tasks)}}
