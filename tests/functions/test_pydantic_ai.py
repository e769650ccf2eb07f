"""An unchanged Pydantic AI agent repeats no recorded call when its step runs again."""

import asyncio
import json
from collections import Counter

import pytest
from pydantic import BaseModel
from pydantic_ai import Agent, CallDeferred, DeferredToolRequests, DeferredToolResults, ModelRetry, RunContext
from pydantic_ai.capabilities import AbstractCapability, ModelFallback
from pydantic_ai.exceptions import ModelHTTPError
from pydantic_ai.messages import ModelResponse, TextPart, ToolReturnPart
from pydantic_ai.models.function import DeltaToolCall, FunctionModel
from pydantic_ai.toolsets import FunctionToolset

import dida
from dida.pydantic_ai import Durability


class City(BaseModel):
    name: str
    population: int


@pytest.fixture
def calls():
    return Counter()


@pytest.fixture
def scripted(calls):
    """Makes a model from its responses: lists of tokens, tool calls (name, arguments, id) and one-time errors."""

    def scripted(*responses):
        async def stream(messages, info):
            number = sum(isinstance(each, ModelResponse) for each in messages)
            calls[f"model {number}"] += 1
            for index, each in enumerate(responses[number]):
                if isinstance(each, tuple):
                    yield {index: DeltaToolCall(each[0], json.dumps(each[1]), tool_call_id=each[2])}
                elif isinstance(each, str):
                    yield each
                elif calls[f"model {number}"] == 1:
                    raise each

        return FunctionModel(stream_function=stream)

    return scripted


@pytest.fixture
def twice(dida_client):
    """Runs a coroutine function in a step whose first attempt fails at the end. Returns the run and all results."""

    def twice(body):
        results = []

        @dida.operator(retries=1)
        async def step(ctx) -> None:
            results.append(await body(ctx))
            if ctx.attempt == 1:
                raise ConnectionError

        run = dida_client.options(durable=True).submit(step)
        run.outcome()
        return run, results

    return twice


def running(agent, **options):
    return lambda ctx: agent.run("go", capabilities=[Durability(ctx)], **options)


def text_of(run):
    items = list(run.stream())
    return "".join(it.value for it in items if it.kind == "item" and not any(each.supersedes(it) for each in items))


def returned(result, outcome=None):
    parts = [part for each in result.all_messages() for part in each.parts if isinstance(part, ToolReturnPart)]
    return {part.tool_call_id: part.content for part in parts if outcome in (None, part.outcome)}


def test_a_second_attempt_calls_and_emits_nothing(scripted, twice, calls):
    agent = Agent(scripted(["Let ", "me see. ", ("double", {"n": 2}, "a")], ["It is ", "4."]))

    @agent.tool_plain
    def double(n: int) -> int:
        calls["double"] += 1
        return 2 * n

    run, (first, second) = twice(running(agent))
    assert (first.output, second.output, text_of(run)) == ("It is 4.", "It is 4.", "Let me see. It is 4.")
    assert (first.run_id, first.usage, returned(first)) == (second.run_id, second.usage, {"a": 4})
    assert calls == {"model 0": 1, "double": 1, "model 1": 1}


def test_the_tokens_of_a_broken_response_are_superseded(scripted, twice, calls):
    agent = Agent(scripted(["One. ", ("noop", {}, "a")], ["Two", ConnectionError(), " and three."]))
    agent.tool_plain(name="noop")(lambda: None)
    run, (result,) = twice(running(agent))
    assert [item.value for item in run.stream()] == ["One. ", "Two", None, "Two", " and three."]
    assert text_of(run) == f"One. {result.output}"
    assert calls == {"model 0": 1, "model 1": 2}


@pytest.mark.parametrize("prefix", ["", "x" * 300, "\n"], ids=["plain", "long", "unprintable"])
def test_parallel_calls_keep_their_results_when_they_start_in_another_order(scripted, twice, calls, prefix):
    class Reorder(AbstractCapability):
        async def before_tool_execute(self, ctx, *, call, tool_def, args):
            await asyncio.sleep(0.05 * (args["n"] == ctx.deps))
            return args

    script = [("double", {"n": n}, f"{prefix}{n}") for n in (1, 2)]
    agent = Agent(scripted(script, ["Done."]), capabilities=[Reorder()])

    @agent.tool_plain
    async def double(n: int) -> int:
        calls[n] += 1
        return 2 * n

    _, results = twice(lambda ctx: running(agent, deps=ctx.attempt)(ctx))
    assert [returned(each) for each in results] == [{f"{prefix}1": 2, f"{prefix}2": 4}] * 2
    assert set(calls.values()) == {1}


def test_model_retry_and_structured_output_are_recorded(scripted, twice, calls):
    model = scripted(
        [("find", {"name": "Lisboa"}, "same")],
        [("find", {"name": "Lisbon"}, "same")],
        [("final_result", {"name": "Lisbon", "population": 5}, "end")],
    )
    agent = Agent(model, output_type=City)

    @agent.tool_plain
    def find(name: str) -> City:
        calls[name] += 1
        if name != "Lisbon":
            raise ModelRetry("Use English.")
        return City(name=name, population=5)

    _, results = twice(running(agent))
    assert [each.output for each in results] == [City(name="Lisbon", population=5)] * 2
    assert [returned(each, "retried") for each in results] == [{"same": "Use English."}] * 2
    assert set(calls.values()) == {1}


def test_approved_and_deferred_calls_resume_in_a_second_run(scripted, twice, calls):
    model = scripted([("pay", {}, "a"), ("pay", {}, "b"), ("later", {}, "c")], ["Paid."])
    agent = Agent(model, output_type=[str, DeferredToolRequests])

    @agent.tool(requires_approval=True)
    def pay(ctx: RunContext) -> str:
        calls[f"pay {ctx.tool_call_id}"] += 1
        return "paid"

    @agent.tool_plain
    def later() -> int:
        calls["later"] += 1
        raise CallDeferred

    async def body(ctx):
        paused = await running(agent)(ctx)
        assert (len(paused.output.approvals), len(paused.output.calls)) == (2, 1)
        return await agent.run(
            message_history=paused.all_messages(),
            deferred_tool_results=DeferredToolResults(approvals={"a": True, "b": False}, calls={"c": 7}),
            capabilities=[Durability(ctx, name="resumed")],
        )

    _, results = twice(body)
    assert [returned(each) for each in results] == [{"a": "paid", "b": "The tool call was denied.", "c": 7}] * 2
    assert calls == {"model 0": 1, "later": 1, "pay a": 1, "model 1": 1}


def test_the_answer_of_a_fallback_model_stands_when_the_first_has_recovered(scripted, twice, calls):
    async def stream(messages, info):
        calls["spare"] += 1
        yield "Spare."

    spare = FunctionModel(stream_function=stream)
    agent = Agent(scripted([ModelHTTPError(503, "first"), "First."]), capabilities=[ModelFallback(spare)])
    _, results = twice(lambda ctx: agent.run("go", capabilities=[Durability(ctx, models={"spare": spare})]))
    assert [each.output for each in results] == ["Spare."] * 2
    assert calls == {"model 0": 1, "spare": 1}


def test_an_agent_inside_a_tool_is_recorded_with_that_call(scripted, twice, calls):
    expert, agent = Agent(scripted(["Yes."])), Agent(scripted([("consult", {}, "a")], ["Done."]))

    @agent.tool_plain
    async def consult() -> str:
        async with expert.run_stream("well?") as result:
            return await result.get_output()

    run, results = twice(running(agent))
    assert ([returned(each) for each in results], text_of(run)) == ([{"a": "Yes."}] * 2, "Done.")
    assert calls == {"model 0": 2, "model 1": 1}


def test_without_emit_the_model_need_not_stream(twice, calls):
    def respond(messages, info):
        calls["model"] += 1
        return ModelResponse([TextPart("Hello.")])

    agent = Agent(FunctionModel(respond))
    run, results = twice(lambda ctx: agent.run("go", capabilities=[Durability(ctx, emit=False)]))
    assert ([each.output for each in results], text_of(run), calls) == (["Hello."] * 2, "", {"model": 1})


def test_run_stream_works_and_a_huge_token_is_split(scripted, twice, calls):
    agent = Agent(scripted(["é" * 50_000]))

    async def body(ctx):
        async with agent.run_stream("go", capabilities=[Durability(ctx)]) as result:
            return await result.get_output()

    run, results = twice(body)
    assert [*results, text_of(run)] == ["é" * 50_000] * 3
    assert calls == {"model 0": 1}


def test_two_runs_in_a_step_need_two_names(scripted, twice):
    agent = Agent(scripted(["Hello."]), name="greeter")

    async def body(ctx):
        await running(agent)(ctx)
        await running(agent)(ctx)

    assert "ctx.once('greeter', …) was called twice" in twice(body)[0].outcome().reason


def test_tools_that_would_not_be_recorded_are_refused(scripted, twice):
    run, _ = twice(running(Agent(scripted(["Hello."])), toolsets=[FunctionToolset([text_of])]))
    assert "FunctionToolset" in run.outcome().reason


@pytest.mark.parametrize(
    ("value", "error"),
    [(object(), "cannot record a result of the agent"), ("x" * 300_000, "more than 262,144")],
    ids=["object", "large"],
)
def test_a_result_that_cannot_be_recorded_fails_the_step(dida_client, scripted, twice, value, error):
    dida_client.system.catalog.blobs = ""
    agent = Agent(scripted([("get", {}, "a")], ["Done."]))
    agent.tool_plain(name="get")(lambda: value)
    assert error in twice(running(agent))[0].outcome().reason


def test_it_needs_an_async_step_of_a_durable_run(scripted, dida_client, calls):
    @dida.operator
    async def plain(ctx) -> None:
        await running(Agent(scripted(["Hello."])))(ctx)

    @dida.operator
    def blocking(ctx) -> None:
        Durability(ctx)

    assert "needs a durable run" in dida_client.submit(plain).outcome().reason
    assert "needs the ctx of an async def operator" in dida_client.submit(blocking).outcome().reason
    assert not calls
