"""Properties of generated flows. A program is a tree of lists, which the flow `interpret` executes."""

from collections import Counter
from contextlib import suppress
from itertools import count
from random import Random

import pytest

import dida
from dida.functions.encoding import encode
from dida.protocols.wire.flows import Event
from dida.testing import local_client
from tests.support.examples import examples
from tests.support.flows import do, log, undo

pytestmark = pytest.mark.slow


def generate(random, names, depth=3):
    if not depth or random.random() < 0.15:
        return [random.choice(["call", "call", "call", "map", "sleep", "signal"]), str(next(names))]
    kind = random.choice(["serial", "gather", "first", "catch", "finally", "child"])
    return [kind, *(generate(random, names, depth - 1) for _ in range(random.randint(2, 3)))]


@dida.flow
async def interpret(flow, program: list):
    calls = flow.options(undo=undo, delay=flow.random.randrange(3))
    match program:
        case "call", name:
            return await calls.call(do, name)
        case "map", name:
            return await calls.map(do, [name + each for each in "abc"], concurrency=2)
        case "sleep", _:
            return await flow.sleep(flow.random.random())
        case "signal", _:
            return await flow.signal("s", int, timeout=5)
        case "serial", *parts:
            return [await interpret(flow, part) for part in parts]
        case "gather" | "first" as kind, *parts:
            return await getattr(flow, kind)(*(interpret(flow, part) for part in parts))
        case "catch", body, handler, *_:
            with suppress(dida.StepFailed, TimeoutError):
                return await interpret(flow, body)
            return await interpret(flow, handler)
        case "finally", body, cleanup, *_:
            try:
                return await interpret(flow, body)
            finally:
                await interpret(flow, cleanup)
        case "child", *parts:
            return await flow.call(interpret, ["serial", *parts])


def test_replay_from_any_prefix_gives_the_same_commands():
    lengths = []
    for seed in range(examples(200)):
        random = Random(seed)
        input = encode(generate(random, count()), "program")
        original, events, commands, totals = interpret.__dida__.replay("r1", input), [], [], []
        event = Event("start", 0.0, id=str(seed), semantics=seed % 2)
        while True:
            events.append(event)
            commands += original.turn([event]).commands
            totals.append(len(commands))
            if original.closed:
                break
            ended = {each.target for each in events}
            number = random.choice(
                [n for n, each in enumerate(commands) if each.kind in ("call", "wait") and n not in ended]
            )
            kind = "timeout" if commands[number].kind == "wait" else random.choice(["result"] * 9 + ["error"])
            now = float(len(events))
            others = Event("signal", now, -1, random.choice("1x"), "s", str(now)), Event("cancel", now)
            (event,) = random.choices([Event(kind, now, number, str(number)), *others], [30, 8, 1])
        for cut, total in enumerate(totals, 1):
            replay = interpret.__dida__.replay("r1", input)
            assert replay.turn(events[:cut]).commands == commands[:total], seed
            assert replay.turn(events[cut:]).commands == commands[total:], seed
        lengths.append(len(events))
    assert max(lengths) > 20


@dida.flow
async def doomed(flow, program: list):
    await interpret(flow, program)
    raise dida.NonRetryable("undo it all")


@pytest.mark.parametrize("first", range(0, examples(60), 20))
def test_a_failed_flow_undoes_each_successful_call_once_whatever_happens(first):
    undone = 0
    for seed in range(first, first + 20):
        random = Random(seed)
        with local_client() as d:
            d.system.durable.crashes = lambda turn, random=random: random.random() < 0.3
            d.state.set("broken", [str(random.randrange(20)), f"{random.randrange(20)}b"])
            run = d.submit(doomed, generate(random, count()))
            for _ in range(6):
                d.advance(random.random() * 2)
                with suppress(dida.errors.BadRequest):
                    run.cancel() if random.random() < 0.1 else run.signal("s", 1)
            assert run.outcome().state == "failed"
            done = [each for each in log(d) if each[0] != "-"]
            assert Counter(log(d)) == dict.fromkeys([*done, *(f"-{each}" for each in done)], 1), seed
            jobs = d.system.durable.ledger.jobs
            left = jobs.open, jobs.compensations.pending, jobs.families.children, jobs.tick()
            assert left == (0, {}, {}, float("inf")), seed
            undone += len(done)
    assert undone > 20
