"""Keeps a handle from `task.find` away from the run of any other task.

`find` looks the run up at once. If that fails, as in an outage, the handle looks it up again when it is used: before a
call that changes the run, and before it hands out what a call has read.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

from dida.client.effects import Call
from dida.client.outcomes import RunFailed, Started
from dida.client.requests.conversation import Conversation
from dida.client.results import RunStatus
from dida.errors import BadRequest, DidaError, NoSuchRun
from dida.protocols.wire.run_ids import HASH_CHARACTERS, is_run_id, is_whole_id

T = TypeVar("T")


def look_up(talk: Conversation, run: Started) -> Call[None]:
    """Raise NoSuchRun if a run's id is abbreviated, or if the run does not belong to `run.unconfirmed_task`.

    A run that cannot be looked up yet stays unconfirmed.
    """
    is_long = isinstance(run.id, str) and is_run_id(run.id) and len(run.id.partition("-")[2]) >= HASH_CHARACTERS
    try:
        status = yield from talk.progress(run.id, 0.0, fetch=False)
    except NoSuchRun:
        if is_run_id(run.id) and not is_long:  # it may stand for a run a moment later
            raise NoSuchRun(run.id) from None
        return
    except BadRequest:
        return  # no run can have that id, as the run's methods will say
    except DidaError:
        if is_long:
            return  # the run's methods wait for the system, or raise the same
        raise

    if not is_whole_id(run.id, status["run"]):
        raise NoSuchRun(run.id)
    _confirm(run, status)


def confirmed_change(talk: Conversation, run: Started, call: Call[T]) -> Call[T]:
    """Make a call that changes a run, once the run is known to belong to the task that has found it."""
    yield from _confirm_now(talk, run)
    return (yield from call)


def confirmed_read(talk: Conversation, run: Started, call: Call[T]) -> Call[T]:
    """Make a call, and pass on its result or error only if the run belongs to the task that has found it."""
    try:
        result = yield from call
    except (RunFailed, DidaError) as problem:
        if isinstance(problem, RunFailed | BadRequest) or "state" in problem.object:  # it describes the run
            yield from _confirm_now(talk, run)
        raise
    yield from _confirm_now(talk, run)
    return result


def _confirm_now(talk: Conversation, run: Started) -> Call[None]:
    if run.unconfirmed_task:
        _confirm(run, (yield from talk.progress(run.id, 0.0, fetch=False)))


def _confirm(run: Started, fields: Mapping[str, Any]) -> None:
    status = RunStatus(fields)
    operators = [step["operator"] for step in status.steps or ()]
    operators += [status.operator, *(status.remaining or ())]
    if run.unconfirmed_task not in operators:
        advice = "use the find of its own task, or of a client"
        raise NoSuchRun(run.id, f"it is not a run of {run.unconfirmed_task}: {advice}") from None
    run.unconfirmed_task = ""
