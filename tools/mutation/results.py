"""What is known about mutants and tests, which is kept from one run to the next, and which tests to try next."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import msgspec

from tools.mutation.edits import Mutant


class Survey(msgspec.Struct):
    """One test's run without a mutant."""

    name: str
    cpu_seconds: float
    seconds: float
    hits: set[str]
    """The keys of the mutants that it may notice."""


class Results(msgspec.Struct):
    """A mutant's key changes with its function, and a test's key with its file, so an edit outdates their results."""

    probed: set[str] = set()
    """The mutants that the surveys have looked for."""
    surveys: dict[str, Survey] = {}
    """By the key of the test."""
    killers: dict[str, str] = {}
    """For each killed mutant, the name of the test that failed."""
    passed: dict[str, set[str]] = {}
    """For each other mutant, the keys of the tests that passed with it."""

    @classmethod
    def read(cls, path: Path) -> Results:
        return msgspec.json.decode(path.read_bytes(), type=cls) if path.exists() else cls()

    def write(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        draft = path.with_suffix(".new")
        draft.write_bytes(msgspec.json.encode(self))
        draft.replace(path)

    def look_for(self, mutants: Iterable[Mutant]) -> None:
        """Forget the surveys if they have not looked for all of these mutants."""
        keys = {mutant.key for mutant in mutants}
        if not keys <= self.probed:
            self.probed = keys
            self.surveys = {}

    def untried(self, mutant: Mutant, tests: Iterable[str]) -> list[str]:
        """Return those of the tests that may notice a mutant, and have not run with it."""
        passed = self.passed.get(mutant.key, ())
        return [test for test in tests if mutant.key in self.surveys[test].hits and test not in passed]

    def choose(self, mutant: Mutant, tests: Iterable[str], seconds: float) -> list[str]:
        """Return untried tests that fit into so many CPU seconds, those with the best chance for their cost first.

        A test has a better chance if it has killed other mutants, above all in the same function, or if its file is
        named after the module. Further cases of one parametrized test have a worse one.
        """
        function = mutant.key.partition(".")[0]
        kills = Counter(self.killers.values())
        kills_nearby = Counter(name for key, name in self.killers.items() if key.startswith(function))
        namesake = f"test_{Path(mutant.function.file).name}::"
        cases: Counter[str] = Counter()
        costs = {}
        for test in self.untried(mutant, tests):
            name = self.surveys[test].name
            chance = 1 + min(kills[name], 3) + 10 * kills_nearby[name] + 2 * (namesake in name)
            family = name.partition("[")[0]
            cases[family] += 1
            costs[test] = self.surveys[test].cpu_seconds * cases[family] ** 0.5 / chance
        chosen = []
        for test in sorted(costs, key=costs.__getitem__):
            if self.surveys[test].cpu_seconds <= seconds:
                seconds -= self.surveys[test].cpu_seconds
                chosen.append(test)
        return chosen
