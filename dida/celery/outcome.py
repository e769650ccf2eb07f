"""Serializes a Celery task's outcome, so that another process can act on it after a crash."""

from __future__ import annotations

import json
import os
import traceback
from base64 import b64decode, b64encode
from contextlib import suppress
from typing import Any, Literal, NoReturn

from attrs import Factory, define
from billiard.einfo import RemoteTraceback
from celery.result import result_from_tuple
from celery.utils.saferepr import saferepr
from kombu.serialization import dumps, loads

from dida.celery.worker import worker_of
from dida.functions.decisions import Decision
from dida.functions.texts import MAX_TRACE, bounded

Kind = Literal["returned", "raised", "ignored", "retried", "replaced", "lost", "timeout", "expired"]
CANVAS = ("callbacks", "errbacks", "chain", "chord")
"""The request attributes that name what runs after a task. The task may change them while it runs."""
PICKLE = "application/x-python-serialize"


class UnrecordedResult:
    """A placeholder for a result that was lost with its process. It cannot be serialized, so no task receives it."""

    def __repr__(self) -> str:
        return "<a result that could not be recorded>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("the task has succeeded, but its result could not be recorded before its process was lost")

    __json__ = __reduce__


@define
class Outcome:
    """How one attempt at a task has ended. `values` holds whatever details could be recorded, such as the result."""

    kind: Kind
    values: dict[str, Any] = Factory(dict)
    token: str = Factory(lambda: os.urandom(12).hex())
    """A random seed for the idempotency keys and ids of the callbacks and other messages that the outcome triggers."""
    is_complete: bool = True
    """False if `decode` has lost values, because there was no room for them or they could not be decoded.

    A value that `encode` has left out does not count.
    """

    @classmethod
    def of_exception(cls, task: Any, problem: BaseException) -> Outcome:
        """Return the outcome of a task that has raised."""
        values: dict[str, Any] = {
            "trace": bounded("".join(traceback.format_exception(problem)), MAX_TRACE),
            "text": saferepr(problem),
        }
        if is_in_throws(task, problem):
            values["expected"] = True
        with suppress(Exception):  # encoding may run the application's code
            values["exception"] = task.backend.prepare_exception(problem)
        return cls("raised", values)

    def exception(self, task: Any) -> BaseException:
        """Return a copy of what the task has raised, with the original traceback as its cause."""
        problem: BaseException = Exception(self.values.get("text", "the task's exception could not be recorded"))
        with suppress(Exception):
            problem = task.backend.exception_to_python(self.values["exception"])
        if "trace" in self.values:
            problem.__cause__ = RemoteTraceback(self.values["trace"])
        return problem

    @property
    def result(self) -> Any:
        """What the task has returned."""
        return self.values.get("result", UnrecordedResult())

    def save_request(self, request: Any) -> None:
        """Save the request's callbacks, errbacks, chain, chord and children, which the task may have changed."""
        self.values |= {name: getattr(request, name) for name in CANVAS}
        with suppress(Exception):  # the task may have put anything there
            if request.children:
                self.values["children"] = [child.as_tuple() for child in request.children]

    def restore_request(self, task: Any) -> None:
        """Copy what `save_request` has saved back into the task's current request."""
        request = task.request
        for name in self.values.keys() & CANVAS:
            setattr(request, name, self.values[name])
        request.children.extend(result_from_tuple(child, task.app) for child in self.values.get("children", ()))
        if self.kind == "returned" and not self.is_complete:
            request.errbacks = None  # the callbacks may have been sent

    def encode(self, task: Any) -> Decision:
        """Serialize the outcome as a `Decision`, the form in which it is recorded.

        A value is left out if none of the task's serializers can encode it.
        """
        empty = [name for name in CANVAS if not self.values.get(name, True)]
        details = {name: _dumps(task, value) for name, value in self.values.items() if name not in empty}
        summary = " ".join([self.kind, self.token, *empty])
        return Decision(summary, json.dumps({name: each for name, each in details.items() if each}))

    @classmethod
    def decode(cls, task: Any, decision: Decision) -> Outcome:
        """Rebuild an outcome from a recorded `Decision`."""
        kind: Any
        kind, token, *empty = decision.summary.split()
        outcome = cls(kind, dict.fromkeys(empty), token, bool(decision.details))
        for name, encoded in json.loads(decision.details or "{}").items():
            try:
                outcome.values[name] = _loads(task, *encoded)
            except Exception:  # noqa: BLE001 - deserializing may run the application's code
                outcome.is_complete = False
        return outcome


def is_in_throws(task: Any, problem: BaseException) -> bool:
    """Return True if the task lists that exception in its `throws`."""
    try:
        return isinstance(problem, tuple(task.throws) if isinstance(task.throws, list) else task.throws)
    except TypeError:  # it is None, or has something else than classes
        return False


def _accepted(task: Any) -> set[str]:
    return {"application/json", *(worker_of(task.app).accept or ()), *(task.backend.accept or ())}


def _dumps(task: Any, value: object) -> tuple[str, str, bool, str] | None:
    """Serialize a value with the first accepted serializer that can encode it, or return None.

    Pickle is tried first, since it preserves the most types. The application's serializers come next, since they may
    encrypt. JSON is last.
    """
    accepted = _accepted(task)
    preferred = ["pickle"] if PICKLE in accepted else []
    for serializer in dict.fromkeys([*preferred, task.serializer, task.backend.serializer, "json"]):
        with suppress(Exception):
            content_type, encoding, data = dumps([value], serializer)
            if content_type in accepted:
                is_text = isinstance(data, str)
                return content_type, encoding, is_text, data if is_text else b64encode(data).decode()
    return None


def _loads(task: Any, content_type: str, encoding: str, is_text: bool, data: str) -> Any:
    return loads(data if is_text else b64decode(data), content_type, encoding, accept=_accepted(task))[0]
