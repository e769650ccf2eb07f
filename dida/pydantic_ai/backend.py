"""Records the operations of one agent run with `ctx.once`.

A record is named after the agent's step, the operation, and the id of the tool call that it belongs to. Those ids come
from a recorded model response, so every attempt finds the same names, in whatever order parallel tools start.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from hashlib import sha256
from itertools import count
from typing import Any

from pydantic_ai.durable_exec import (
    BoundDurableOperation,
    DurableOperation,
    DurableOperationBackend,
    DurableOperationId,
    EventStreamHandlerId,
    JournalOperationNamer,
    ModelRequestId,
    durable_unit_scope,
)

from dida.functions.context import AsyncContext

Operation = DurableOperation[Any, Any, Any]

MAX_READABLE_NAME_LENGTH = 150
"""The length above which the name of a `ctx.once` record is truncated and hashed.

It is below the name limit of `ctx.once`, to leave room for a numeric suffix.
"""


class OnceBackend(DurableOperationBackend[None]):
    """Records the operations of one agent run with `ctx.once`, under names that start with `name`."""

    def __init__(self, ctx: AsyncContext, name: str) -> None:
        self._ctx = ctx
        self._name = name
        self._used: set[str] = set()

    def bind(self, operation: Operation) -> BoundDurableOperation[Any, Any, Any]:
        return _BoundOperation(self, operation)

    def config_for_tool(self, operation: Operation, *, tool: object | None, tool_name: str) -> None:
        return None

    def registrations(self) -> Sequence[Callable[..., object]]:
        return ()

    def execution_attempt(self) -> int:
        return self._ctx.attempt

    async def execute(self, operation: Operation, params: Any) -> Any:
        """Return the recorded result of an operation, and perform it first if there is none."""
        if isinstance(operation.operation_id, EventStreamHandlerId):
            return await operation.handler(params)  # tokens are emitted inside the model request, not here

        async def perform() -> Any:
            with durable_unit_scope():
                return operation.result_codec.dump(await operation.handler(params))

        stem = self._stem(operation.operation_id, params)
        name = next(each for number in count(1) if (each := f"{stem}/{number}") not in self._used)
        self._used.add(name)
        try:
            record = await self._ctx.once(name, perform)
        except BaseException:
            # What replaces a failed call, such as a fallback model, takes its name. The next attempt then finds that
            # result at once, instead of repeating the failed call and perhaps taking another path.
            self._used.remove(name)
            raise
        return operation.result_codec.load(record)

    def _stem(self, id: DurableOperationId, params: Any) -> str:
        run = getattr(params, "run_context", None) or getattr(params, "ctx", None)
        kind = "model" if isinstance(id, ModelRequestId) else JournalOperationNamer("").operation_name(id).lstrip("_")
        parts = (self._name, run.run_step, kind, run.tool_name, run.tool_call_id) if run else (self._name, kind)
        stem = "/".join(str(part) for part in parts if part is not None)
        if len(stem) <= MAX_READABLE_NAME_LENGTH and stem.isprintable():
            return stem
        return f"{ascii(stem)[1:100]}…{sha256(ascii(stem).encode()).hexdigest()[:32]}"


@dataclass
class _BoundOperation:
    backend: OnceBackend
    operation: Operation

    async def __call__(self, params: Any, *, config: object | None = None) -> Any:
        return await self.backend.execute(self.operation, params)
