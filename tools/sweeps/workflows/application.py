"""The tasks and workflows that execute a generated program, and record what they do.

Each call carries its *place* in the program as a tag, which no replay compares. A place contains `~` inside a branch of
`flow.first`, and `?` inside a `try`. A value that stems from the wrong `total` ends in `!`.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, NamedTuple

from attrs import Factory, define

import dida
from dida.scheduler.ledger.store.rows import DONE, Job
from dida.testing.ledger import LocalScheduler
from tools.sweeps.workflows.cases import Statement

KEYED_QUEUE = "keyed"
"""A queue that runs one call for each key at a time."""
WRONG = "!"
CHANGED_ITEMS = {"moved": "234", "fewer": "23", "more": "0123"}
"""The items of a map that has got a wrong value. They are otherwise `123`."""


class Execution(NamedTuple):
    """One execution of a task's body."""

    task: str
    place: str
    text: str
    caller: str
    run: str
    time: int
    has_succeeded: bool
    has_undo: bool


class Entry(NamedTuple):
    """Something that a workflow has seen or done, as its latest replay has it."""

    kind: str
    """One of `used`, `lost`, `read`, `timeout`, `replied` and `emitted`."""
    name: str
    """The place of a call or a branch, or the name of a signal."""
    value: Any = None


@define
class World:
    """The state outside DIDA while one case is played."""

    program: Statement
    scheduler: LocalScheduler
    has_bug: bool
    broken: Counter[str]
    """How many more of the calls with each label fail."""
    root: str = ""
    is_upgraded: bool = False
    has_injected_failure: bool = False
    repaired: set[str] = Factory(set)
    """The places whose calls have no delay any more, so that a redo takes no time."""
    executions: list[Execution] = Factory(list)
    succeeded: set[str] = Factory(set)
    once: Counter[str] = Factory(Counter)
    """How often the function that each run has passed to `ctx.once` was called."""
    key_holder: str = ""
    key_conflicts: list[str] = Factory(list)
    undone: list[tuple[str, str]] = Factory(list)
    undone_after_success: list[tuple[str, str]] = Factory(list)
    sent: list[tuple[str, str, str]] = Factory(list)
    """The run, name and value of each signal that was accepted."""
    sent_before_timeout: dict[tuple[str, str, float], int] = Factory(dict)
    """How many signals had been accepted when a run first saw a timeout, by run, signal name and time."""
    traces: dict[tuple[str, str], list[Entry]] = Factory(dict)
    """The entries of each workflow, by run and place. A restart has another place."""
    places: dict[str, str] = Factory(dict)
    """The place of each workflow's run."""
    bodies: dict[str, Statement] = Factory(dict)
    """The body of the child workflow at each place."""


class Stage:
    """Holds the world of the case that is being played, since tasks and workflows get only values."""

    world: World


def mix(*parts: object) -> str:
    """Return a short hash of some values, which is marked as wrong if one of them is."""
    text = repr(parts)
    return hashlib.sha256(text.encode()).hexdigest()[:5] + (WRONG if WRONG in text else "")


def _job_of(ctx: dida.Context) -> Job:
    return Stage.world.scheduler.ledger.jobs.all[ctx.run]


def _execute(ctx: dida.Context, task: str, text: str) -> list[str]:
    world, job = Stage.world, _job_of(ctx)
    tags = job.option("tags")
    place = tags["place"]
    if "once" in tags:
        ctx.once("effect", lambda: world.once.update([ctx.run]))
    holder = world.scheduler.ledger.jobs.all.get(world.key_holder)
    if job.queue_key and holder and not holder.ended:  # only a real worker reports a cancelled thread that goes on
        world.key_conflicts.append(place)
    if "slow" in tags:
        _let_everything_else_happen(job)

    is_injected = task == "step" and place not in world.succeeded and world.broken[text[0]] > 0
    if is_injected:
        world.broken[text[0]] -= 1
        world.has_injected_failure = True
    has_succeeded = not (is_injected or (task == "check" and WRONG in text))
    time = round(world.scheduler.now())
    world.executions.append(Execution(task, place, text, job.parent, job.id, time, has_succeeded, bool(job.undo)))
    if not has_succeeded:
        raise ValueError(place)

    world.succeeded.add(place)
    is_wrong = task == "total" and world.has_bug
    return [mix(place, text, WRONG if is_wrong else ""), place]  # like a serial number, it depends on the place


def _let_everything_else_happen(job: Job) -> None:
    world = Stage.world
    holder = world.key_holder
    world.key_holder = job.id if job.queue_key else holder
    world.scheduler.settle()
    world.key_holder = holder


@dida.task(retries=0)
def step(ctx: dida.Context, text: str) -> list[str]:
    """Succeed, unless the label at the start of `text` is broken."""
    return _execute(ctx, "step", text)


@dida.task(retries=0, atomic=True)
def tally(ctx: dida.Context, text: str) -> list[str]:
    """Like `step`, and count the successes in a record."""
    ctx.state.update("tallies", int, lambda count: count + 1, default=0)
    return _execute(ctx, "tally", text)


@dida.task(retries=0)
def total(ctx: dida.Context, text: str) -> list[str]:
    """Return a wrong value while the world has its bug. This is the task that operators redo."""
    return _execute(ctx, "total", text)


@dida.task(retries=0)
def check(ctx: dida.Context, text: str) -> list[str]:
    """Fail for a wrong value."""
    return _execute(ctx, "check", text)


@dida.task(retries=0)
def undo(ctx: dida.Context, text: str, place: str = "") -> None:
    """Compensate any call."""
    world, call = Stage.world, (_job_of(ctx).option("tags")["place"], text)
    world.undone.append(call)
    if world.scheduler.ledger.job(world.root).phase == DONE:
        world.undone_after_success.append(call)


class Interpreter:
    """Executes statements in one replay of a workflow. Each takes the current value, and returns the next."""

    def __init__(self, flow: dida.Flow, place: str) -> None:
        self._flow = flow
        self._world = Stage.world
        self._trace = self._world.traces[flow.id, place] = []

    async def run(self, it: Statement, value: str, place: str) -> str:
        """Execute a statement at a place."""
        execute: Callable[[Statement, str, str], Awaitable[str]] = getattr(self, f"_{it.kind}")
        return await execute(it, value, place)

    # --- calls ----------------------------------------------------------------------------------

    def _caller(self, it: Statement, place: str) -> dida.Flow:
        flags = () if "atomic" in it.options else ("slow", "once")
        tags = {"place": place, **{name: "yes" for name in flags if name in it.options}}
        delay = 0 if place in self._world.repaired else it.options.get("delay", 0)
        caller = self._flow.options(tags=tags, undo=undo if "undo" in it.options else None, delay=delay)
        if "key" in it.options:
            return caller.options(queue=KEYED_QUEUE, queue_key=place if it.kind == "child" else "tasks")
        return caller

    def _used(self, place: str, result: list[str]) -> str:
        self._trace.append(Entry("used", place, result))
        return result[0]

    async def _call(self, it: Statement, value: str, place: str) -> str:
        task = {"total": total, "check": check}.get(it.kind, tally if "atomic" in it.options else step)
        return mix(value, self._used(place, await self._caller(it, place).call(task, _text(it, value))))

    _total = _check = _call

    async def _map(self, it: Statement, value: str, place: str) -> str:
        items = CHANGED_ITEMS.get(it.options.get("items", ""), "123") if WRONG in value else "123"
        task, texts = tally if "atomic" in it.options else step, [_text(it, value) + each for each in items]
        results = await self._caller(it, place).map(task, texts, concurrency=it.options.get("limit", 9))
        return mix(value, *(self._used(place, each) for each in results))

    async def _child(self, it: Statement, value: str, place: str) -> str:
        self._world.bodies[place] = Statement("seq", {}, it.parts)
        return mix(value, await self._caller(it, place).call(child, _text(it, value), place))

    async def _owe(self, it: Statement, value: str, place: str) -> str:
        self._caller(it, place).on_failure(undo, f"owed {_text(it, value)}")
        return value

    async def _patched(self, it: Statement, value: str, place: str) -> str:
        if not (self._world.is_upgraded and self._flow.patched("new")):
            return value
        return mix(value, self._used(place, await self._caller(it, place).call(step, "new")))

    # --- blocks ---------------------------------------------------------------------------------

    async def _seq(self, it: Statement, value: str, place: str) -> str:
        for number, part in enumerate(it.parts):
            value = await self.run(part, value, f"{place}.{number}")
        return value

    async def _loop(self, it: Statement, value: str, place: str) -> str:
        for number in range(it.options.get("rounds", 1)):
            value = await self._seq(it, value, f"{place}r{number}")
        return value

    async def _if(self, it: Statement, value: str, place: str) -> str:
        return value if WRONG in value else await self._seq(it, value, place)

    async def _try(self, it: Statement, value: str, place: str) -> str:
        with suppress(dida.StepFailed):
            return await self._seq(it, value, f"{place}?")
        return value

    async def _gather(self, it: Statement, value: str, place: str) -> str:
        branches = (self.run(part, value, f"{place}g{number}") for number, part in enumerate(it.parts))
        results = await self._flow.gather(*branches, return_exceptions="patient" in it.options)
        for each in results:
            if isinstance(each, Exception):
                raise each
        return mix(results)

    async def _first(self, it: Statement, value: str, place: str) -> str:
        async def branch(number: int) -> tuple[int, str]:
            return number, await self.run(it.parts[number], value, f"{place}~{number}")

        if not it.parts:
            return value
        winner, value = await self._flow.first(*map(branch, range(len(it.parts))))
        self._trace += (Entry("lost", f"{place}~{number}") for number in range(len(it.parts)) if number != winner)
        return value

    # --- waits ----------------------------------------------------------------------------------

    async def _sleep(self, it: Statement, value: str, place: str) -> str:
        await self._flow.sleep(it.options.get("seconds", 1))
        return value

    async def _due(self, it: Statement, value: str, place: str) -> str:
        """Sleep for a time that depends on the value: a wrong one makes some sleeps longer, and others shorter."""
        seconds = it.options.get("seconds", 1)
        factor = 3 if int(seconds) % 2 else 1 / 3
        await self._flow.sleep(seconds * factor if WRONG in value else seconds)
        return value

    def _received(self, name: str, signal: str | None) -> str | None:
        if signal is None:
            timeout = self._flow.id, name, self._flow._replay.time  # `flow.now()` would change what a retry does
            sent = self._world.sent_before_timeout.setdefault(timeout, len(self._world.sent))
            self._trace.append(Entry("timeout", name, sent))
        else:
            self._trace.append(Entry("read", name, signal))
        return signal

    async def _next_signal(self, it: Statement) -> str | None:
        name, signal = it.options.get("name", "s"), None
        with suppress(TimeoutError):
            signal = await self._flow.signal(name, str, timeout=it.options.get("seconds"))
        return self._received(name, signal)

    async def _signal(self, it: Statement, value: str, place: str) -> str:
        return mix(value, await self._next_signal(it))

    async def _collect(self, it: Statement, value: str, place: str) -> str:
        while signal := await self._next_signal(it):
            value = mix(value, signal)
        return value

    async def _race(self, it: Statement, value: str, place: str) -> str:
        flow, name = self._flow, it.options.get("name", "s")
        signal = await flow.first(flow.sleep(it.options.get("seconds", 1)), flow.signal(name, str))
        return mix(value, self._received(name, signal))

    async def _request(self, it: Statement, value: str, place: str) -> str:
        name, asked = it.options.get("name", "s") + "?", None
        with suppress(TimeoutError):
            request = await self._flow.request(name, str, timeout=it.options.get("seconds"))
            asked = request.value
            request.reply(mix(value, asked))
            self._trace.append(Entry("replied", name, (asked, mix(value, asked))))
        return mix(value, self._received(name, asked))

    # --- others ---------------------------------------------------------------------------------

    async def _now(self, it: Statement, value: str, place: str) -> str:
        return mix(value, round(self._flow.now().timestamp()))

    async def _uuid(self, it: Statement, value: str, place: str) -> str:
        is_first_history = self._flow._replay.seed == f"{self._world.root}/1"  # a retry changes the seeds of others
        return mix(value, self._flow.uuid().hex if is_first_history else "")

    async def _emit(self, it: Statement, value: str, place: str) -> str:
        self._flow.emit([self._flow.id, place, value])
        self._trace.append(Entry("emitted", place, value))
        return value


def _text(it: Statement, value: str) -> str:
    label: str = it.options.get("label", "-")
    return label + value if "uses_value" in it.options else label


@dida.flow
async def child(flow: dida.Flow, value: str, place: str) -> str:
    """Execute the body of a `child` statement."""
    Stage.world.places[flow.id] = place
    return await Interpreter(flow, place).run(Stage.world.bodies[place], value, f"{place}c")


@dida.flow
async def main(flow: dida.Flow, value: str, restarts: int) -> str:
    """Execute the program, and once more after each restart."""
    world, place = Stage.world, f"m{restarts}"
    world.root, world.places[flow.id] = flow.id, "m"
    value = await Interpreter(flow, place).run(world.program, value, place)
    if restarts:
        flow.restart(value, restarts - 1)
    return value


OPERATORS = (step, tally, total, check, undo, child)
