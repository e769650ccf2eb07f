"""Agent runs that share an MCP session, whose task belongs to whichever run has opened it. `make mcp` runs this."""

import pytest

from tests.support.apps import System, write
from tools.harness.nodes import until

pytestmark = pytest.mark.long

SERVER = """
import asyncio
from pathlib import Path

from fastmcp import FastMCP

server = FastMCP()

@server.tool
async def look_up(name: str) -> str:
    Path(__file__).with_name(f"{name}.asked").touch()
    while not Path(__file__).with_name(f"{name}.release").exists():
        await asyncio.sleep(0.01)
    return f"found {name}"

server.run(show_banner=False)  # the banner would check for updates
"""

AGENT = """
from pathlib import Path

from pydantic_ai import Agent
from pydantic_ai.mcp import MCPToolset
from pydantic_ai.messages import ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import FunctionModel

import dida
from dida.pydantic_ai import Durability

def respond(messages, info):
    last = str(messages[-1].parts[-1].content)
    return ModelResponse([ToolCallPart("look_up", {"name": last}) if len(messages) == 1 else TextPart(last)])

agent = Agent(FunctionModel(respond), toolsets=[MCPToolset(Path("server.py").absolute(), id="server")])

@dida.operator(timeout=120)
async def answer(ctx, name: str, recorded: bool) -> str:
    return (await agent.run(name, capabilities=[Durability(ctx, emit=False)] if recorded else [])).output
"""


@pytest.fixture(scope="module")
def system(tmp_path_factory):
    pytest.importorskip("fastmcp", reason="no MCP libraries here: make mcp")
    files = {"dida.toml": "[app]\nmodules = ['agent']", "agent.py": AGENT, "server.py": SERVER}
    with System(write(tmp_path_factory.mktemp("mcp"), files)) as made:
        made.worker("--app", "dida.toml")
        yield made


@pytest.mark.parametrize("recorded", [True, False])
@pytest.mark.parametrize("ending", ["returns", "is-cancelled"])
def test_a_run_outlives_the_one_that_opened_the_session(system, recorded, ending):
    """The cases share a runner, so the later ones also show that the toolset still works after a pause."""

    def start(name):
        run = d.options(durable=True).submit("answer", name, recorded)
        until("the tool is called", (system.folder / f"{name}.asked").exists, 60)
        return run

    def finish(run, name):
        (system.folder / f"{name}.release").touch()
        assert run.value(60) == f"found {name}"

    names = [f"{recorded}-{ending}-{number}" for number in (1, 2)]
    with system.connect() as d:
        first, second = map(start, names)
        if ending == "returns":
            finish(first, names[0])
        else:
            first.cancel()
            first.outcome(60)
        finish(second, names[1])
