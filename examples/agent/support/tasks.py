"""A step that runs the agent until it needs approval, and a flow that waits for the decisions."""

from dataclasses import dataclass

from pydantic_ai import DeferredToolRequests, DeferredToolResults, ModelMessagesTypeAdapter

import dida
from dida.pydantic_ai import Durability
from support.agent import agent


@dataclass
class ToolCall:
    id: str
    tool: str
    arguments: str


@dataclass
class Turn:
    history: str
    pending: list[ToolCall]
    answer: str = ""


@dida.task(retries=3, timeout=600)
async def think(ctx: dida.AsyncContext, prompt: str | None, history: str, approvals: dict[str, bool]) -> Turn:
    result = await agent.run(
        prompt,
        message_history=ModelMessagesTypeAdapter.validate_json(history),
        deferred_tool_results=DeferredToolResults(approvals=dict(approvals)) if approvals else None,
        capabilities=[Durability(ctx)],
    )
    history = result.all_messages_json().decode()
    if isinstance(result.output, DeferredToolRequests):
        calls = result.output.approvals
        return Turn(history, [ToolCall(each.tool_call_id, each.tool_name, each.args_as_json_str()) for each in calls])
    return Turn(history, [], result.output)


@dida.flow
async def chat(flow: dida.Flow, prompt: str) -> str:
    turn = await flow.call(think, prompt, "[]", {})
    while turn.pending:
        approvals = {}
        for call in turn.pending:
            flow.emit({"approve": call})
            request = await flow.request(f"approve/{call.id}", bool, timeout="3d")
            request.reply(request.value)
            approvals[call.id] = request.value
            flow.emit({"approved": request.value})
        turn = await flow.call(think, None, turn.history, approvals)
    return turn.answer
