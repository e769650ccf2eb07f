"""A chord of the `dida://` backend is a group of results in the ledger.

A task that reports twice counts once. Whoever finds the group complete sends the body under an idempotency key, and
only then closes the group. So the body is sent once, even if that process dies in between.
"""

from __future__ import annotations

from typing import Any
from uuid import uuid4

from celery import states
from celery.canvas import maybe_signature
from celery.exceptions import ChordError
from celery.result import GroupResult, allow_join_result, result_from_tuple
from celery.utils.log import get_logger

from dida.celery.store import ResultStore, Value
from dida.celery.transport import sent_once

COMPLETE = 2**32
"""The weight of a complete group. Each task weighs 1, and the part with the size makes up the rest."""
SIZE = "~size"
"""That part sorts last, so a reader that has it has read all others before the group was closed."""

_logger = get_logger("celery.backends.dida")


class Chord:
    """`id` is that of its header."""

    def __init__(self, backend: Any, id: str) -> None:
        self._backend = backend
        self._id = id
        self._store: ResultStore = backend.store
        self._group: str = backend.get_key_for_chord(id)
        self._ttl = getattr(backend, "chord_expires", backend.expires)

    def open(self, members: Any) -> None:
        """Prepare for the header's tasks. Their results are nested if the header has groups."""
        self._store.put(self._group, None)  # a frozen chord may be sent again
        if type(members) in (list, tuple) and any(isinstance(each, GroupResult) for each in members):
            self._put("shape", self._backend.encode(self._backend.app.GroupResult(self._id, members).as_tuple()), 0)

    def set_size(self, size: int) -> None:
        """Celery calls this before it sends the last task."""
        self._put(SIZE, uuid4().hex, COMPLETE - size, finality="sealed")

    def expect(self, task: str) -> None:
        """Wait for one more task."""
        self._put(f"added/{task}", "", -1)

    def on_part(self, request: Any, state: str, result: Any) -> None:
        """Count a task that has ended, and finish the chord if it is the last."""
        backend = self._backend
        index = COMPLETE if request.group_index is None else request.group_index
        outcome = backend.encode([request.id, state, backend.encode_result(result, state)])
        finality = "sealed" if state == states.SUCCESS else "finished"
        if self._put(f"task/{index:012}/{request.id}", outcome, 1, finality=finality) != COMPLETE:
            return
        parts = self._store.parts(self._group)
        if SIZE in parts:
            with sent_once(str(parts[SIZE])):
                self._finish(maybe_signature(request.chord, app=backend.app), parts)
            self._store.put(self._group, "closed", self._ttl)

    def _put(self, name: str, value: Value, weight: int, **members: Any) -> int:
        return self._store.put(f"{self._group}/{name}", value, self._ttl, group=self._group, weight=weight, **members)

    def _finish(self, body: Any, parts: dict[str, Value]) -> None:
        stage = "Join"
        try:
            results = self._results(parts)
            stage = "Callback"
            body.delay(results)
        except Exception as problem:
            _logger.exception("Chord %r raised: %r", self._id, problem)
            error = problem if isinstance(problem, ChordError) else ChordError(f"{stage} error: {problem!r}")
            self._backend.chord_error_from_stack(body, error)

    def _results(self, parts: dict[str, Value]) -> list[Any]:
        backend = self._backend
        if "shape" in parts:
            header = result_from_tuple(backend.decode(parts["shape"]), backend.app)
            with allow_join_result():
                return list(header.join_native(timeout=backend.app.conf.result_chord_join_timeout))
        outcomes = [backend.decode(value) for name, value in parts.items() if name.startswith("task/")]
        for id, state, result in outcomes:
            if state in states.PROPAGATE_STATES:
                cause = backend.exception_to_python(result)
                raise ChordError(f"Dependency {id} raised {cause!r}") from cause
        return [result for _, _, result in outcomes]
