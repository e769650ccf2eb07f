"""Runs tests with mutants, as a plugin of pytest.

The tests are collected once. Each trial is a fork of that process, which replaces the code of one function and ends at
the first failure. No file is changed, and nothing is imported again.

Most mutants die in the first few tests, while a survivor would cost all of them. So the trials go in rounds, and each
round gives the remaining mutants more time than the one before.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import signal
import sys
import time
import traceback
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from pathlib import Path
from types import FunctionType

import hypothesis
import msgspec
import pytest
from attrs import Factory, define

from tools.mutation.edits import PROBE, Function, Mutant, Probe, digest, probed
from tools.mutation.results import Results, Survey

FIRST_ROUND_SECONDS = 0.15
"""CPU time for the tests of one mutant. It is tripled in each round."""
PROGRESS_SECONDS = 10.0


def cpu_seconds() -> float:
    """Return the CPU time of this process and of its children that have ended."""
    return sum(os.times()[:4])


def _forked(work: Callable[[], Iterator[bytes]]) -> Iterator[bytes]:
    """Yield the lines that `work` yields in a child process, until that ends for any reason."""
    reader, writer = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            os.setpgid(0, 0)
            with os.fdopen(writer, "wb") as pipe:
                for line in work():
                    pipe.write(line + b"\n")
                    pipe.flush()
        except Exception:  # noqa: BLE001 - the child must not return into its parent's code
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(writer)
    try:
        with os.fdopen(reader, "rb") as lines:
            yield from lines
    finally:
        os.kill(pid, signal.SIGKILL)
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(pid, signal.SIGKILL)  # what an interrupted test has started
        os.waitpid(pid, 0)


@define(eq=False)
class Trials:
    """Takes the place of pytest's loop over the tests, and adds what it finds to `results`."""

    mutants: Sequence[Mutant]
    results: Results
    limit: float
    """CPU seconds after which no more trials begin."""
    on_progress: Callable[[str], None]
    tests: dict[str, pytest.Item] = Factory(dict)
    """The tests that pass without a mutant, by their keys."""
    _objects: dict[Function, list[FunctionType]] = Factory(dict)
    _is_trial: bool = False
    _has_passed: bool = True
    _shown: float = 0.0

    @pytest.hookimpl(tryfirst=True)
    def pytest_collection(self) -> None:
        """Make Hypothesis try the same examples every time, and keep it from shrinking a failure that nobody reads."""
        phases = (hypothesis.Phase.explicit, hypothesis.Phase.generate)
        options = {"derandomize": True, "database": None, "phases": phases, "report_multiple_bugs": False}
        hypothesis.settings.register_profile("mutants", hypothesis.settings.default, **options)
        hypothesis.settings.load_profile("mutants")

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        if call.excinfo is not None:
            if self._is_trial:
                os._exit(0)  # formatting the traceback would take longer than most tests
            self._has_passed = False

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        if session.testsfailed:
            raise session.Interrupted("the tests could not be collected")
        self._find_objects()
        read = cache(Path.read_text)
        self._survey({digest(item.nodeid, read(item.path)): item for item in session.items})
        seconds = FIRST_ROUND_SECONDS
        while waiting := [each for each in self.survivors() if self.results.untried(each, self.tests)]:
            for number, mutant in enumerate(waiting):
                if cpu_seconds() >= self.limit:
                    return True
                totals = f"{len(self.survivors())} alive after {cpu_seconds():.0f} of {self.limit:.0f} CPU seconds"
                self._show(f"round of {seconds:.2f} s, mutant {number} of {len(waiting)}: {totals}")
                self._try(mutant, self.results.choose(mutant, self.tests, seconds))
            seconds *= 3
        return True

    def survivors(self) -> list[Mutant]:
        return [mutant for mutant in self.mutants if mutant.key not in self.results.killers]

    def _show(self, progress: str) -> None:
        if time.monotonic() - self._shown >= PROGRESS_SECONDS:
            self._shown = time.monotonic()
            self.on_progress(progress)

    def _find_objects(self) -> None:
        """Find the function objects by their code, since decorators and properties hide them from their names."""
        functions = {mutant.function for mutant in self.mutants}
        for function in functions:
            importlib.import_module(function.file.removesuffix(".py").replace("/", "."))
        gc.unfreeze()
        by_place = defaultdict(list)
        for each in gc.get_objects():
            if type(each) is FunctionType:
                by_place[each.__code__.co_filename, each.__code__.co_firstlineno, each.__code__.co_qualname].append(
                    each
                )
        gc.freeze()
        for function in functions:
            self._objects[function] = by_place[str(Path(function.file).absolute()), function.first_line, function.name]

    def _run(self, items: Sequence[pytest.Item], index: int) -> bool:
        """Run one of the tests, and return True if it passes."""
        self._has_passed = True
        following = items[index + 1] if index + 1 < len(items) else None
        items[index].ihook.pytest_runtest_protocol(item=items[index], nextitem=following)
        return self._has_passed

    def _survey(self, tests: dict[str, pytest.Item]) -> None:
        """Find out what each new test costs, and which mutants it may notice."""
        self.results.look_for(self.survivors())
        new = [key for key in tests if key not in self.results.surveys]
        finished = 0
        for line in _forked(partial(self._survey_in_child, [tests[key] for key in new])):
            key = new[finished]
            finished += 1
            if survey := msgspec.json.decode(line, type=Survey | None):
                self.results.surveys[key] = survey
            else:
                self.on_progress(f"left out, since it fails or is skipped without a mutant: {tests[key].nodeid}")
            self._show(f"without mutants: test {finished} of {len(new)}")
        if finished < len(new):
            pytest.exit(
                f"{tests[new[finished]].nodeid} ended its process without a mutant", pytest.ExitCode.INTERRUPTED
            )
        self.tests = {key: item for key, item in tests.items() if key in self.results.surveys}

    def _survey_in_child(self, items: Sequence[pytest.Item]) -> Iterator[bytes]:
        probe = Probe()
        for function, objects in self._objects.items():
            watched = [each for each in self.mutants if each.function is function and each.key in self.results.probed]
            for each in objects:
                each.__globals__[PROBE] = probe
                each.__code__ = probed(function, watched)
        for index, item in enumerate(items):
            probe.hits.clear()
            cpu, began = time.process_time(), time.monotonic()
            has_passed = self._run(items, index)
            survey = Survey(item.nodeid, time.process_time() - cpu, time.monotonic() - began, probe.hits)
            yield msgspec.json.encode(survey if has_passed else None)

    def _try(self, mutant: Mutant, tests: Sequence[str]) -> None:
        if not tests:
            return
        passed = self._count_passes(mutant, tests)
        self.results.passed.setdefault(mutant.key, set()).update(tests[:passed])
        if passed == len(tests):
            return
        name = self.tests[tests[passed]].nodeid
        # A test that needs another one to run before it would seem to kill every mutant.
        if name in self.results.killers.values() or self._count_passes(None, [tests[passed]]):
            self.results.killers[mutant.key] = name
            del self.results.passed[mutant.key]
        else:
            del self.tests[tests[passed]]
            self.on_progress(f"left out, since it fails on its own without a mutant: {name}")

    def _count_passes(self, mutant: Mutant | None, tests: Sequence[str]) -> int:
        """Return how many of the tests pass before the first one fails."""
        lines = list(_forked(partial(self._try_in_child, mutant, tests)))
        if not lines:
            pytest.exit(f"this mutant could not be applied: {mutant}", pytest.ExitCode.INTERNAL_ERROR)
        return len(lines) - 1

    def _try_in_child(self, mutant: Mutant | None, tests: Sequence[str]) -> Iterator[bytes]:
        """Yield a line once the mutant is in place, and one for each test that passes."""
        self._is_trial = True
        if mutant is not None:
            code = mutant.code()
            for each in self._objects[mutant.function]:
                # A method whose only use of super() is gone must still have the cell that its closure provides.
                each.__code__ = code.replace(co_freevars=each.__code__.co_freevars)
        yield b"applied"
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stderr.fileno())
        items = [self.tests[test] for test in tests]
        for index, test in enumerate(tests):
            # These signals end the process. The first catches an endless loop however busy the machine is.
            survey = self.results.surveys[test]
            signal.setitimer(signal.ITIMER_PROF, 1 + 4 * survey.cpu_seconds)
            signal.setitimer(signal.ITIMER_REAL, 20 + 10 * survey.seconds)
            self._run(items, index)
            yield b"passed"
