"""The operators of a simulation's runs: generators that yield their storage calls, and return their outputs.

A call is `r` key, `w` key value, or `c` key old new. Its result is the value, None without a record; of `w` and `c`
True, or what was found. They are the programs of the model of the rules, and some more: each is deterministic, but for
`chance`, which asks for a number that is another one each time.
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
    """A call of an execution, with its result."""

    number: int
    verb: str
    key: str
    version: Version | None
    value: str | None
    """What it has read or found; None of an update."""
    free: bool = False
    """True if it may have been executed at any time: a read of a version that the run had seen before."""
    asked: str = ""
    """The new value, of an update."""


class Raised(Exception):
    """An operator has failed."""


def crc(*values: str | None) -> int:
    """Return a number that depends on values; None: there is no record."""
    return zlib.crc32(" ".join(map(str, values)).encode())


def odd(value: str | None) -> bool:
    """Return a decision that depends on a value."""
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
    """What it reads decides what it changes."""
    a = yield "r", "a"
    yield "w", "b" if odd(a) else "c", f"{run}.b{crc(a):x}"
    return str(a)


def two(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Two updates, each computed from a read."""
    b = yield "r", "b"
    yield "w", "a", f"{run}.t{crc(b):x}"
    c = yield "r", "c"
    yield "w", "d", f"{run}.u{crc(b, c):x}"
    return f"{b}+{c}"


def transfer(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Take from one account, give to another."""
    for key, by in (("x", -1), ("y", 1)):
        while True:
            if (n := (yield "r", key)) is None:
                raise Raised(f"the account {key} is gone")
            if (yield "c", key, n, str(int(n) + by)) is True:
                break
    return "moved"


def own(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Read what it has written, and go on from that."""
    yield "w", "a", f"{run}.o{crc(previous):x}"
    a = yield "r", "a"
    swapped = yield "c", "a", a, f"{a}'"
    return str(swapped)


def refused(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """What a refused compare-and-swap has found decides."""
    swapped = yield "c", "d", "initial-d", f"{run}.r"
    yield "w", "b" if swapped is True else "c", f"{run}.s{swapped}"
    return str(swapped)


def tail(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """A read after an update may lead to another one."""
    yield "w", "c", f"{run}.v{crc(previous):x}"
    a = yield "r", "a"
    if odd(a):
        yield "w", "d", f"{run}.w"
    return str(a)


def looks(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Only read: the next step acts on the output."""
    a = yield "r", "a"
    d = yield "r", "d"
    return f"{a}/{d}"


def acts(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Act on the output of the step before."""
    yield "w", "b" if odd(previous) else "d", f"{run}.x{crc(previous):x}"
    return "acted"


def create(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """An error is a result, too."""
    n = yield "r", "missing"
    yield "w", "c" if n is None else "missing", f"{run}.y{n is None}"
    return str(n)


def flaky(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Fail until it reads what it likes: what it has done by then counts once."""
    b = yield "r", "b"
    yield "w", "d", f"{run}.z{crc(b):x}"
    a = yield "r", "a"
    if odd(a):
        raise Raised(a)
    return f"{b}{a}"


def chance(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Executed again it asks for something else: then the run must fail."""
    n = yield (CHANCE,)
    yield "w", "c", f"{run}.n{n}"
    a = yield "r", "a"
    yield "w", "d" if odd(n) else "b", f"{run}.m{crc(a, n):x}"
    return str(n)


def deposit(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Add one to a till, atomically. After a conflict it waits for its turn in the ledger."""
    key = TILLS[crc(run.partition("~")[0]) % len(TILLS)]
    n = yield "r", key
    if (yield "c", key, n, str(int(n) + 1)) is not True:
        conflict = StepFailed("had a conflict")
        conflict.awaited = {key: OUTDATED}
        raise conflict
    return str(n)


def move(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """See `dida.testing.simulator.atomic`."""
    yield from ()
    return "declined"


def speaks(run: str, previous: str) -> Generator[tuple[str, ...], Any, str]:
    """Emit inside `once` and after it, and fail now and then. The output lists the items that should count."""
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
    """Wait until a client has opened the gate."""
    if int((yield "r", GATE)) < OPEN:
        yield WAIT, GATE
    return "passed"


def late_task(run: str, previous: str, may_repeat: bool = True) -> Generator[tuple[str, ...], Any, str]:
    """Decide between a callback and an errback, and only then act. Each read may take long."""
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
    """Do the same, but take a second beginning for a loss."""
    return late_task(run, previous, may_repeat=False)


LIVE: dict[str, Program] = {each.__name__: each for each in (speaks, gated, late_task, early_task)}
"""Only durable runs have these."""
EMIT, FLUSH, ONCE, WAIT = "emit", "flush", "once", "wait"
ACT, CALLBACK, ERRBACK = "act", "callback", "errback"
SLEEP = "sleep"
SQL_STEP = "credit"
"""The operator of `dida.testing.simulator.sql`."""
SENDER, BLOCKER = f"{PERIODIC_SENDER}shop", "blocker"
"""The operators of `dida.testing.simulator.periodic`."""
WAITER, STALLER = "waiter", "staller"
"""The operators of `dida.testing.simulator.waits`."""
POOL_TASK, GPU_TASK, ANY_TASK, RATED_TASK = "pool_task", "gpu_task", "any_task", "rated_task"
"""The operators of `dida.testing.simulator.tasks`."""
REPORT, FINISH = "report", "finish"
"""The calls that store a task's result: at once, and with its outcome."""
GATE, OPEN = "gate", 3
ATOMIC: dict[str, Program] = {"deposit": deposit, "move": move}
"""Only flows call these."""
TILLS = ("till-0", "till-1")
PROGRAMS: dict[str, Program] = {
    each.__name__: each
    for each in (stock, branch, two, transfer, own, refused, tail, looks, acts, create, flaky, chance)
}
CHANCE = "chance"
RETRIES = {"flaky": 3, "two": 2, "transfer": 2, "own": 1, "speaks": 3, SQL_STEP: 1}
INITIAL = {"stock": "3", "x": "5", "y": "5", **{key: f"initial-{key}" for key in "abcd"}}
