"""Generates a workflow and what happens to it from a seed, and shrinks such a case."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from random import Random
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

DAY = 86400
LEAVES = (
    *["call"] * 6,
    *["total", "map", "sleep", "signal"] * 2,
    *("check", "due", "request", "collect", "race", "owe", "now", "uuid", "patched", "emit"),
)
"""The statements without parts. A kind that is listed twice is twice as likely."""
BLOCKS = (*["seq"] * 3, *["gather", "loop", "child"] * 2, "first", "try", "if")
FEATURES = ("undo", "slow", "list", "restart", "atomic", "once", "key")
ACTIONS = (
    *["wait"] * 5,
    *["signal"] * 3,
    *["retry"] * 2,
    *("week", "ask", "fail", "break", "cancel", "upgrade", "leader", "away", "stall", "redo"),
)
THEMES = (
    "wait signal wait redo",
    "wait week signal redo",
    "wait wait redo",
    "signal wait redo signal wait redo",
    "wait away redo leader",
    "fail wait wait retry",
    "wait away signal",
    "wait stall signal",
    "wait cancel retry",
)
"""The sequences of actions that a case is built around."""


class Statement(Struct, frozen=True, array_like=True, omit_defaults=True):
    """A part of a generated workflow. `tools.sweeps.workflows.application` says what each kind does."""

    kind: str
    options: dict[str, Any] = {}
    parts: list[Statement] = []

    def kinds(self) -> set[str]:
        """Return the kinds of this statement and its parts, and their options in the form `call.undo`."""
        own = {self.kind, *(f"{self.kind}.{name}" for name in self.options)}
        return own.union(*(part.kinds() for part in self.parts))


class Case(Struct, frozen=True, omit_defaults=True):
    """A workflow, and the actions of its users and operators, each with its argument."""

    program: Statement
    actions: list[tuple[str, Any]]
    has_bug: bool = False
    """True if the task `total` returns a wrong result until the first redo."""
    restarts: int = 0
    broken: str = ""
    """The label of the calls that fail once from the start."""


def generate(seed: int) -> Case:
    """Return a seed's case. Each leaves out a third of the features, so that the others meet more often."""
    rng = Random(seed)
    kinds = {kind for kind in sorted({*LEAVES, *BLOCKS, *FEATURES, *ACTIONS}) if rng.random() < 0.67}
    kinds |= {"call", "seq", "wait"}
    body = [_statement(rng, rng.randint(2, 4), kinds) for _ in range(rng.randint(1, 2))]
    body.insert(rng.choice([0, 0, 1]), Statement("total"))

    theme = rng.choice(THEMES).split()
    if "redo" in theme:
        body.append(Statement("signal", {"name": "end"}))
        if rng.random() < 0.7:
            kinds -= {"fail", "break", "cancel", "restart"}
    else:
        body.append(Statement("collect", {"seconds": 999}))

    possible = [kind for kind in ACTIONS if kind in kinds]
    before, after = (rng.choices(possible, k=rng.randint(0, 3)) for _ in range(2))
    return Case(
        program=Statement("seq", {}, body),
        actions=[(kind, _argument(rng, kind)) for kind in (*before, *theme, *after)],
        has_bug=rng.random() < 0.5,
        restarts=int("restart" in kinds and rng.random() < 0.2),
        broken=rng.choice(["", "", "a", "b"]) if "fail" in kinds else "",
    )


def _statement(rng: Random, depth: int, kinds: Collection[str]) -> Statement:
    choices = BLOCKS if rng.random() < depth / 4 else LEAVES
    kind = rng.choice([each for each in choices if each in kinds])
    options = {name: value for name, value in _options(rng, kind, kinds).items() if value}
    counts = {"seq": rng.randint(2, 3), "gather": rng.randint(2, 3), "try": 1, "if": 1}
    count = counts.get(kind, 2) if kind in BLOCKS else 0
    return Statement(kind, options, [_statement(rng, depth - 1, kinds) for _ in range(count)])


def _options(rng: Random, kind: str, kinds: Collection[str]) -> dict[str, Any]:
    def feature(name: str, chance: float) -> bool:
        return rng.random() < chance and name in kinds

    seconds = round(rng.choice([100, 1000, 1000, 3 * DAY]) * rng.uniform(1, 2), 2)
    child = {"uses_value": rng.random() < 0.5, "undo": feature("undo", 0.2), "key": feature("key", 0.3)}
    call = child | {
        "label": rng.choice("abc"),
        "delay": rng.random() < 0.5 and round(rng.uniform(1, 9), 2),
        "slow": feature("slow", 0.3),
        "once": feature("once", 0.3),
        "atomic": feature("atomic", 0.2),
    }
    wait = {"name": rng.choice("st"), "seconds": seconds}
    change = rng.choice(["", "", "", "moved", "fewer", "more"]) if "list" in kinds else ""
    match kind:
        case "call":
            return call
        case "total" | "check":
            return call | {"uses_value": kind == "check", "atomic": False}
        case "map":
            return call | {"limit": rng.choice([1, 2, 9]), "items": change}
        case "child":
            return child
        case "signal" | "request":
            return wait | {"seconds": rng.random() < 0.7 and seconds}
        case "collect" | "race":
            return wait
        case "sleep" | "due":
            return {"seconds": seconds}
        case "owe":
            return {"uses_value": child["uses_value"]}
        case "gather":
            return {"patient": rng.random() < 0.3}
        case "loop":
            return {"rounds": rng.randint(2, 3)}
    return {}


def _argument(rng: Random, action: str) -> Any:
    match action:
        case "wait":
            return round(rng.choice([3, 150, 1500, 5000]) * rng.uniform(1, 2), 3)
        case "away" | "stall":
            return round(rng.uniform(100, 5000), 3)
        case "signal" | "ask":
            return rng.choice("sst")
        case "fail" | "break":
            return rng.choice("abc")
        case "redo":
            return rng.choice([*["keep"] * 5, "drop"])
        case "retry":
            return rng.random() < 0.3
    return None


def shrink(case: Case, still_fails: Callable[[Case], bool]) -> Case:
    """Take away from a case whatever its failure does not need."""
    position, has_shrunk = 0, False
    while True:
        candidates = list(_smaller_cases(case))
        if position >= len(candidates):
            if not has_shrunk:
                return case
            position, has_shrunk = 0, False
        elif still_fails(candidates[position]):
            case, has_shrunk = candidates[position], True
        else:
            position += 1


def _smaller_cases(case: Case) -> Iterator[Case]:
    for at in range(len(case.actions)):
        yield replace(case, actions=[*case.actions[:at], *case.actions[at + 1 :]])
    for name, default in (("has_bug", False), ("restarts", 0), ("broken", "")):
        if getattr(case, name):
            yield replace(case, **{name: default})
    for program in _smaller_statements(case.program):
        yield replace(case, program=program)


def _smaller_statements(statement: Statement) -> Iterator[Statement]:
    parts = statement.parts
    yield from parts
    for at, part in enumerate(parts):
        yield replace(statement, parts=[*parts[:at], *parts[at + 1 :]])
        for smaller in _smaller_statements(part):
            yield replace(statement, parts=[*parts[:at], smaller, *parts[at + 1 :]])
    if statement.kind != "collect":  # it would never end without its timeout
        for name in statement.options:
            yield replace(statement, options={key: value for key, value in statement.options.items() if key != name})
