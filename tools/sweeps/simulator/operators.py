"""The operators of a simulation's runs: generators that yield their storage calls, and return their outputs.

A call is `("r", key)`, `("w", key, value)` or the compare-and-swap `("c", key, old, new)`. A read gives the value, or
None without a record. An update gives True, or what it found instead. The operators are those of the model of the
rules, and some more. They are deterministic unless they yield `CHANCE`, which gives a random number.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Generator
from typing import Any

from attrs import define

from dida.base.adapters import PERIODIC_SENDER
from dida.base.conflicts import OUTDATED
from dida.base.versions import Version
from dida.protocols.wire.live import BEGUN, DECISION
from dida.worker.core.effects import StepFailed

Program = Callable[[str, str], Generator[tuple[str, ...], Any, str]]


@define
class Done:
    """A completed storage call of an execution, with its result."""

    number: int
    verb: str
    key: str
    version: Version | None
    value: str | None
    """The value that a read got or its error code, or None for a successful update.

    For a refused update, it is "no " plus the value found, or "none" if there was no record.
    """
    free: bool = False
    """True for a read of a specific version that the run had seen before.

    Such a read may have been executed at any time, so its order is not checked.
    """
    asked: str = ""
    """The value that an update asked to write."""


class Raised(Exception):
    """The exception with which a simulated operator fails."""


def crc(*values: str | None) -> int:
    """Return a deterministic hash of the values. None stands for a missing record."""
    return zlib.crc32(" ".join(map(str, values)).encode())


def odd(value: str | None) -> bool:
    """Return True if the value's hash is odd. Operators use this to branch on what they have read."""
    return crc(value) % 2 == 1


def stock(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Sell an item, if there is one."""
    while True:
        n = yield "r", "stock"
        if n == "0":
            return "sold out"
        if (yield "c", "stock", n, str(int(n) - 1)) is True:
            return f"sold {n}"


def branch(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Read `a`, and write either `b` or `c` depending on its value."""
    a = yield "r", "a"
    yield "w", "b" if odd(a) else "c", f"{run}.b{crc(a):x}"
    return str(a)


def two(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Make two writes, each computed from a preceding read."""
    b = yield "r", "b"
    yield "w", "a", f"{run}.t{crc(b):x}"
    c = yield "r", "c"
    yield "w", "d", f"{run}.u{crc(b, c):x}"
    return f"{b}+{c}"


def transfer(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Move one unit from account `x` to account `y`, with a compare-and-swap loop for each."""
    for key, by in (("x", -1), ("y", 1)):
        while True:
            if (n := (yield "r", key)) is None:
                raise Raised(f"the account {key} is gone")
            if (yield "c", key, n, str(int(n) + by)) is True:
                break
    return "moved"


def own(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Write `a`, read it back, and compare-and-swap the value that was read."""
    yield "w", "a", f"{run}.o{crc(previous):x}"
    a = yield "r", "a"
    swapped = yield "c", "a", a, f"{a}'"
    return str(swapped)


def refused(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Try a compare-and-swap, and make a write that depends on whether it was refused and what it found."""
    swapped = yield "c", "d", "initial-d", f"{run}.r"
    yield "w", "b" if swapped is True else "c", f"{run}.s{swapped}"
    return str(swapped)


def tail(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Write, then read, and write again only for some of the values read."""
    yield "w", "c", f"{run}.v{crc(previous):x}"
    a = yield "r", "a"
    if odd(a):
        yield "w", "d", f"{run}.w"
    return str(a)


def looks(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Read two keys without writing, and return their values for the next step to act on."""
    a = yield "r", "a"
    d = yield "r", "d"
    return f"{a}/{d}"


def acts(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Write a key and a value that depend on the previous step's output."""
    yield "w", "b" if odd(previous) else "d", f"{run}.x{crc(previous):x}"
    return "acted"


def create(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Read a key that may be missing, and make a write that depends on whether it exists."""
    n = yield "r", "missing"
    yield "w", "c" if n is None else "missing", f"{run}.y{n is None}"
    return str(n)


def flaky(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Write, then fail for about half of the values of `a`. The write must count once despite the retries."""
    b = yield "r", "b"
    yield "w", "d", f"{run}.z{crc(b):x}"
    a = yield "r", "a"
    if odd(a):
        raise Raised(a)
    return f"{b}{a}"


def chance(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Make writes that depend on a random number. A re-execution makes different calls, so the run may fail."""
    n = yield (CHANCE,)
    yield "w", "c", f"{run}.n{n}"
    a = yield "r", "a"
    yield "w", "d" if odd(n) else "b", f"{run}.m{crc(a, n):x}"
    return str(n)


def deposit(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Atomically add one to a shared counter.

    After a conflict, the step waits at the scheduler for access to that counter.
    """
    key = TILLS[crc(run.partition("~")[0]) % len(TILLS)]
    n = yield "r", key
    if (yield "c", key, n, str(int(n) + 1)) is not True:
        conflict = StepFailed("had a conflict")
        conflict.awaited = {key: OUTDATED}
        raise conflict
    return str(n)


def move(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Return "declined" without making a bank transfer.

    A transfer is made only when this operator is executed speculatively. `tools.sweeps.simulator.atomic` simulates that
    case.
    """
    yield from ()
    return "declined"


def speaks(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Emit stream items inside and after `once`, and sometimes fail. Return the items that readers should see."""
    if (answer := (yield ONCE, "answer")) is None:
        answer = f"answer {(yield (CHANCE,))}"
        yield EMIT, answer, "answer"
        answer = yield ONCE, "answer", answer
    first = f"first {(yield (CHANCE,))}"
    yield EMIT, first
    yield (FLUSH,)
    yield "r", "a"
    if odd((yield (CHANCE,))) and odd(first):
        raise Raised(first)
    yield EMIT, "last"
    return f"{answer},{first},last"


def gated(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Wait until a client has raised the record `GATE` to `OPEN`."""
    if int((yield "r", GATE)) < OPEN:
        yield WAIT, GATE
    return "passed"


def late_task(run: str, previous: str, may_repeat: bool = True) -> Generator[tuple[str, ...], Any, str]:
    """Choose between a callback and an errback, store the choice with `once`, and then act on it.

    The reads only add delays between these stages.
    """
    decision = yield ONCE, DECISION
    if decision is None:
        token = f"{(yield (CHANCE,))}.{(yield (CHANCE,))}"
        may_begin = may_repeat or (yield ONCE, BEGUN, token) == token
        yield "r", "a"
        decision = yield ONCE, DECISION, f"{CALLBACK if may_begin and odd(token) else ERRBACK} {token}"
    yield "r", "b"
    yield ACT, decision
    yield "r", "c"
    if not decision.startswith(CALLBACK):
        raise Raised(ERRBACK)
    return str(decision)


def early_task(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Behave like `late_task`, except after an attempt that was interrupted before its choice.

    In that case, always choose the errback.
    """
    return late_task(run, previous, may_repeat=False)


LIVE: dict[str, Program] = {each.__name__: each for each in (speaks, gated, late_task, early_task)}
"""This module's operators that use `emit`, `once` or waits, by name. Only durable runs execute them."""
EMIT, FLUSH, ONCE, WAIT = "emit", "flush", "once", "wait"
ACT, CALLBACK, ERRBACK = "act", "callback", "errback"
SLEEP = "sleep"
SQL_STEP = "credit"
"""The operator of `tools.sweeps.simulator.sql`."""
SENDER, BLOCKER = f"{PERIODIC_SENDER}shop", "blocker"
"""The operators of `tools.sweeps.simulator.periodic`."""
WAITER, STALLER = "waiter", "staller"
"""The operators of `tools.sweeps.simulator.waits`."""
POOL_TASK, GPU_TASK, ANY_TASK, RATED_TASK = "pool_task", "gpu_task", "any_task", "rated_task"
"""The operators of `tools.sweeps.simulator.tasks`."""
REPORT, FINISH = "report", "finish"
"""The calls that store a task's result: REPORT immediately, and FINISH together with the step's outcome."""
GATE, OPEN = "gate", 3
ATOMIC: dict[str, Program] = {"deposit": deposit, "move": move}
"""The atomic operators, by name. Only flows call them."""
TILLS = ("till-0", "till-1")
PROGRAMS: dict[str, Program] = {
    each.__name__: each
    for each in (stock, branch, two, transfer, own, refused, tail, looks, acts, create, flaky, chance)
}
CHANCE = "chance"
RETRIES = {"flaky": 3, "two": 2, "transfer": 2, "own": 1, "speaks": 3, SQL_STEP: 1}
INITIAL = {"stock": "3", "x": "5", "y": "5", **{key: f"initial-{key}" for key in "abcd"}}
