"""An ordinary Pydantic AI agent, which knows nothing of DIDA."""

import os

import httpx
from pydantic_ai import Agent, DeferredToolRequests, RunContext
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

MOCK_URL = os.environ.get("MOCK_URL", "http://127.0.0.1:8500")

agent = Agent(
    OpenAIChatModel("mock", provider=OpenAIProvider(base_url=f"{MOCK_URL}/v1", api_key="unused")),
    name="support",
    instructions="Help the customers of a tea shop. Look up an order before you refund it.",
    output_type=[str, DeferredToolRequests],
)


@agent.tool_plain
def look_up(order: int) -> str:
    """Return the status of an order."""
    return httpx.post(f"{MOCK_URL}/shop/look_up", json={"order": order}).raise_for_status().text


@agent.tool(requires_approval=True)
def refund(ctx: RunContext, order: int) -> str:
    """Refund an order."""
    headers = {"Idempotency-Key": f"{ctx.run_id}/{ctx.tool_call_id}"}
    return httpx.post(f"{MOCK_URL}/shop/refund", json={"order": order}, headers=headers).raise_for_status().text
