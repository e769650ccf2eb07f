"""`map`, `watch` and run deadlines against scripted nodes, in virtual time."""

import asyncio
from dataclasses import make_dataclass

import pytest

from dida import errors
from dida.client import awaited, sync
from dida.client.conversation import Conversation
from dida.security.client import Access
from dida.wire.messages import Error, Ok, System


class Scripted(sync.Driver):
    def __init__(self, answer):
        super().__init__((), Access())
        self.answer, self.now = answer, 0.0
        self.talk = Conversation(["localhost:1"], "s", lambda: self.now)

    async def ask(self, step):
        node = {"id": "n", "url": "localhost:1", "replica": 1}
        if isinstance(step.request, System):
            return Ok((), {"schedulers": [node], "storage": [node]})
        return self.answer(step.request)

    async def pause(self, seconds):
        self.now += seconds


class Slow(Scripted):
    async def ask(self, step):
        await asyncio.sleep(0)
        return await super().ask(step)


@pytest.mark.parametrize(("inputs", "states"), [("x" + "a" * 50, ["failed", "done", "done"]), ("x" * 50, [])])
def test_map_reports_what_ran_before_it_raises(inputs, states):
    driver = Slow(lambda run: Error("forbidden") if run.input == "x" else Ok(("done", run.input)))
    client = awaited.Client(driver.talk, lambda call: asyncio.create_task(driver.result(call)), None)
    seen = []

    async def consume():
        async for outcome in client.map(inputs, ["A"], at_once=3):
            seen.append(outcome.state)  # noqa: PERF401 - it raises midway

    with pytest.raises(errors.Forbidden):
        asyncio.run(consume())
    assert seen == states


def test_a_watch_reports_an_outage_once_and_ends_on_a_bad_certificate():
    def answer(request):
        if request.after is None:
            return Ok((), {"changes": [], "after": {}})
        assert driver.now < 100
        raise errors.Unreachable("down") if driver.now < 50 else errors.Untrusted("another cluster")

    driver, outages = Scripted(answer), []
    with pytest.raises(errors.Untrusted):
        next(sync.Storage(driver.talk, driver).watch("k", outages.append))
    assert len(outages) == 1


def test_an_ignored_deadline_is_a_warning():
    driver = Scripted(lambda run: Ok(("r1",), {"ignored": ["run_deadline"]}))
    with pytest.warns(UserWarning, match="too old"):
        driver(driver.talk.run("", ["A"], None, "", 5))


def mail(to: str) -> None: ...


def mapped(kind, inputs, operators):
    driver = Scripted(lambda run: Ok(("done", run.input)))
    if kind == "blocking":
        return [each.output for each in sync.Client(driver.talk, drive=driver).map(inputs, operators)]
    client = awaited.Client(driver.talk, lambda call: asyncio.create_task(driver.result(call)), None)

    async def consume():
        return [each.output async for each in client.map(inputs, operators)]

    return asyncio.run(consume())


@pytest.mark.parametrize("kind", ["blocking", "awaited"])
def test_map_encodes_inputs_that_are_not_strings(kind):
    order = make_dataclass("Order", ["size"])(2)
    assert mapped(kind, ["a", 1, order], ["A"]) == ["a", "1", '{"size":2}']


@pytest.mark.parametrize("kind", ["blocking", "awaited"])
@pytest.mark.parametrize(
    ("inputs", "operators", "message"),
    [
        (mail, ["a"], "map takes the inputs first"),
        (["a"], mail, r"operators are a list: write \[mail\]"),
        (["a", object()], ["A"], "input 1"),
    ],
)
def test_map_explains_wrong_arguments(kind, inputs, operators, message):
    with pytest.raises(errors.Error, match=message):
        mapped(kind, inputs, operators)


def test_run_explains_an_input_that_is_not_a_string():
    driver = Scripted(None)
    with pytest.raises(errors.BadRequest, match="a run's input is a string, not int: use call or submit"):
        sync.Client(driver.talk, drive=driver).run(1, ["A"])
