"""When a directly called task replaces itself, passes the replacement's outcome back to the original run.

See `dida.celery.direct`.
"""

from __future__ import annotations

import json
from typing import Any

from dida.celery.client import broker_of
from dida.celery.direct import STAMP, stamp_of
from dida.celery.message import TaskMessage
from dida.celery.store import ResultStore
from dida.functions.context import Context
from dida.functions.retry import Retry
from dida.worker.core.effects import StepFailed

FIRST_POLL_SECONDS = 0.05
MAX_POLL_SECONDS = 30.0
"""The maximum seconds between two polls for a replacement's outcome. Each pause is a fifth longer than the last."""
OUTCOME_TTL_SECONDS = 7 * 86_400.0
WAITING = "is waiting for the tasks that have replaced it"


def is_last(message: TaskMessage) -> bool:
    """Return True if a task produces the final result of a direct call that has replaced itself."""
    return stamp_of(message.headers.get("stamps")).rpartition("/")[0] == message.id


def report_result(app: Any, message: TaskMessage, output: str) -> None:
    """Store a task's output, if a direct call waits for it."""
    if is_last(message):
        _store(app, stamp_of(message.headers["stamps"]), {"output": output})


def report_failure(app: Any, message: TaskMessage, kind: str, text: str, expected: bool = False) -> None:
    """Store a task's failure, if it is part of the replacement of a direct call."""
    stamp = stamp_of(message.headers.get("stamps"))
    if stamp:
        _store(app, stamp, {"error": [kind, text], "expected": expected})


def outcome(app: Any, message: TaskMessage, context: Context) -> str:
    """Return the output of the tasks that replaced a direct call. Raises Retry while they run, or StepFailed."""
    found = _load(app, message.properties[STAMP])
    if found is None:
        raise Retry(round(min(FIRST_POLL_SECONDS * 1.2 ** min(context.attempt, 100), MAX_POLL_SECONDS), 2))
    if "output" in found:
        return str(found["output"])
    kind, text = found["error"]
    failed = StepFailed(f"was replaced by a task that raised {kind}: {text}")
    failed.final = True
    failed.expected = bool(found.get("expected"))
    failed.error = kind, text
    raise failed


def _store(app: Any, stamp: str, outcome: dict[str, Any]) -> None:
    ResultStore(broker_of(app)).put(stamp, json.dumps(outcome), OUTCOME_TTL_SECONDS, finality="sealed")


def _load(app: Any, stamp: str) -> dict[str, Any] | None:
    text = ResultStore(broker_of(app)).get(stamp)
    return None if text is None else dict(json.loads(text))
