"""The capability that connects an agent run to a step, through Pydantic AI's durable execution interface."""

from __future__ import annotations

from collections.abc import AsyncIterable, Mapping
from copy import copy
from typing import Any

from pydantic_ai import RunContext
from pydantic_ai.agent import AbstractAgent
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.durable_exec import (
    JSON_CODEC,
    BaseDurabilityCapability,
    DurabilityEngineSpec,
    conversation_id_from_run_id,
)
from pydantic_ai.messages import AgentStreamEvent, PartDeltaEvent, PartStartEvent, TextPart, TextPartDelta
from pydantic_ai.models import Model

from dida.errors import InvalidValue
from dida.functions.context import AsyncContext
from dida.functions.live import check_name
from dida.protocols.wire.live import MAX_VALUE
from dida.pydantic_ai.backend import OnceBackend

MAX_ITEM_CHARACTERS = MAX_VALUE // 8
"""The most characters of model text in one stream item. A character takes up to six bytes in JSON."""


class Durability(BaseDurabilityCapability[Any]):
    """Records each model request and tool call of an agent run with ``ctx.once``, and emits the model's text.

    :param ctx: the context of an ``async def`` step in a durable run.
    :param name: tells apart the agent runs of one step. The default is the agent's name.
    :param emit: with False, nothing is emitted and the model is not asked to stream.
    :param models: by name, the model objects that the run may use besides the agent's own.
    :raises InvalidValue: if ``ctx`` is anything else, or the name is empty or too long.
    """

    engine_spec = DurabilityEngineSpec(
        engine_name="DIDA",
        durable_unit_noun="recorded call",
        durable_container_noun="step",
        codec=JSON_CODEC,
        serialization_failure=lambda error: InvalidValue(f"cannot record a result of the agent as JSON: {error}"),
        toolset_lifecycles={"function": "enter-always", "mcp": "enter-in-durable-unit", "dynamic": "enter-never"},
        unsupported_runtime_toolset_kinds=frozenset({"function", "mcp", "dynamic"}),
    )

    _backend: OnceBackend

    def __init__(
        self,
        ctx: AsyncContext,
        *,
        name: str | None = None,
        emit: bool = True,
        models: Mapping[str, Model] | None = None,
    ) -> None:
        if not isinstance(ctx, AsyncContext):
            raise InvalidValue(f"Durability needs the ctx of an async def operator, not a {type(ctx).__name__}")
        if name is not None:
            check_name(name, "an agent run")
        super().__init__(name=name, models=models, event_stream_handler=self._emit_text if emit else None)
        self._step = ctx

    def for_agent(self, agent: AbstractAgent[Any, Any]) -> AbstractCapability[Any]:
        named = copy(self)
        named.name = self.name or agent.name or "agent"
        named._backend = OnceBackend(self._step, named.name)
        return super(Durability, named).for_agent(agent)

    @property
    def in_durable_context(self) -> bool:
        return True

    def get_durable_operation_backend(self) -> OnceBackend:
        return self._backend

    def get_default_run_id(self) -> str:
        return f"{self._step.idempotency_key}/{self.name}"

    def get_default_conversation_id(self, run_id: str) -> str:
        return conversation_id_from_run_id(run_id)

    async def before_run(self, ctx: RunContext[Any]) -> None:
        await super().before_run(ctx)
        # Claims the name, so that a second run with it is refused instead of getting this run's records.
        await self._step.once(self.name, lambda: None)

    async def _emit_text(self, ctx: RunContext[Any], events: AsyncIterable[AgentStreamEvent]) -> None:
        async for event in events:
            match event:
                case (
                    PartStartEvent(part=TextPart(content=text))
                    | PartDeltaEvent(delta=TextPartDelta(content_delta=text))
                ):
                    for start in range(0, len(text), MAX_ITEM_CHARACTERS):
                        self._step.emit(text[start : start + MAX_ITEM_CHARACTERS])
