"""Pydantic AI's own suite for durable engines, which its package contains, on real steps and `once` records."""

import asyncio
import functools
import inspect
from concurrent.futures import ThreadPoolExecutor

import pytest
from pydantic_ai.durable_exec import conformance
from pydantic_ai.durable_exec.conformance import EngineRun

import dida
from dida.pydantic_ai import Durability

pytestmark = pytest.mark.slow


class ObservedContext(dida.AsyncContext):
    """Stands for the context of the current attempt, since the suite builds an agent before there is one."""

    idempotency_key = "run-0"  # a recovery from half of the records is another run, which must pass for the first

    def __init__(self):
        self.current = None
        self.records = {}

    def __getattr__(self, name):
        return getattr(self.current, name)

    async def once(self, name, fn):
        self.records[name] = await self.current.once(name, fn)
        return self.records[name]


class Engine:
    """Its step always fails after the agent has ended, so that a retry of the run is a recovery."""

    name = "DIDA"

    def __init__(self, client):
        self._context = ObservedContext()
        self._to_record = {}

        @dida.operator
        async def step(ctx) -> None:
            await self._attempt(ctx)
            raise ConnectionError

        self._submit = functools.partial(client.options(durable=True).submit, step)

    def durability(self):
        return Durability(self._context, emit=False)  # not all of the suite's models can stream

    async def run(self, agent, prompt):
        self._agent = agent
        self._prompt = prompt
        self._run = await asyncio.to_thread(self._submit)
        self._first_records = list(self._context.records.items())
        return self._report()

    async def recover(self, run, *, after=None):
        failed = self._run
        if after is not None:
            self._to_record = dict(self._first_records[:after])
            failed = await asyncio.to_thread(self._submit)
            self._to_record = {}
        await asyncio.to_thread(failed.retry)
        return self._report()

    async def _attempt(self, ctx):
        if self._to_record:
            for name, value in self._to_record.items():
                await ctx.once(name, lambda value=value: value)
            return
        self._context.current = ctx
        self._context.records = {}
        Durability.from_agent(self._agent)._backend._used.clear()  # an application makes a new one in each attempt
        try:
            self._output = (await self._agent.run(self._prompt)).output
        except Exception as error:  # noqa: BLE001 - the suite judges it
            self._output = error

    def _report(self):
        output = vars(self).pop("_output")  # each attempt must leave its own
        return EngineRun(self._run.id, output, list(self._context.records))


def on_asyncio(test):
    """The suite expects anyio's pytest plugin, which does not mix with pytest-twisted."""

    @functools.wraps(test)
    def run(*arguments, **fixtures):
        with ThreadPoolExecutor(1) as thread:
            thread.submit(asyncio.run, test(*arguments, **fixtures)).result()

    return run


class TestDida(conformance.DurableEngineSuite):
    @pytest.fixture
    def engine(self, dida_client):
        return Engine(dida_client)

    def marks(self, name):
        return [pytest.mark.long] if name == "MCP" else []  # `make mcp` has its libraries


for name, method in inspect.getmembers(TestDida, inspect.iscoroutinefunction):
    if name.startswith("test_"):
        setattr(TestDida, name, on_asyncio(method))
