"""Takes one safety rule out of the source at a time, and runs the test that must notice.

The files in `rules` list them, one file for each page of the manual that states rules:

    [[rule]]
    name = "a witness has entered no later view"
    file = "dida/storage/replication/views/first_view.py"
    old = " and request.last_view < view.rank"
    new = ""
    test = "tests/models/test_tie_break_model.py::test_every_rule_is_needed"

`old` must occur once in the file. It is replaced as the module is imported, so no file changes.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
import tomllib
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import CodeType
from unittest import mock

import pytest
from attrs import define, frozen

ROOT = Path(__file__).parents[2]
PRELOADED = ["pytest", "hypothesis", "twisted.internet.defer", "xdist", __name__]
"""What every run needs, and no removal changes."""


@frozen
class Removal:
    """One rule, the edit that takes it out, and the test that must then fail."""

    name: str
    file: str
    old: str
    new: str
    test: str

    def source(self) -> str:
        """Return the file without the rule. Raises ValueError if the edit no longer fits."""
        text = (ROOT / self.file).read_text()
        if text.count(self.old) != 1:
            raise ValueError(f"{self.file} has its old text {text.count(self.old)} times instead of once")
        return text.replace(self.old, self.new)


def read_all() -> list[Removal]:
    """Return all removals. The name of each begins with that of its file."""
    return [
        Removal(**(rule | {"name": f"{path.stem}: {rule['name']}"}))
        for path in sorted(Path(__file__).with_name("rules").glob("*.toml"))
        for rule in tomllib.loads(path.read_text())["rule"]
    ]


@define
class _Observer:
    """A plugin of pytest that notes what became of the test."""

    failure: str = ""
    problem: str = ""

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        if any(item.get_closest_marker(mark) for item in session.items for mark in ("system", "long")):
            self.problem = "its test is not a quick one"

    def pytest_runtest_makereport(self, call: pytest.CallInfo[None]) -> None:
        if call.excinfo is None or call.excinfo.errisinstance(pytest.skip.Exception):
            return
        self.failure = call.excinfo.typename
        if call.excinfo.errisinstance(NameError):
            self.problem = f"the edit breaks the code: {call.excinfo.value}"


def _run(removal: Removal) -> tuple[bool, str]:
    """Run the test without the rule, in a process that has not imported DIDA yet."""
    path = str(ROOT / removal.file)
    try:
        code = compile(removal.source(), path, "exec")
    except (ValueError, SyntaxError) as problem:
        return False, f"{removal.name}: {problem}"
    get_code = SourceFileLoader.get_code

    def get_edited_code(loader: SourceFileLoader, name: str) -> CodeType | None:
        return code if loader.path == path else get_code(loader, name)

    os.chdir(ROOT)
    sys.path.insert(0, str(ROOT))
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    observer = _Observer()
    arguments = ["-x", "--tb=no", "-pno:cacheprovider", "-Wignore::pytest.PytestAssertRewriteWarning", removal.test]
    with mock.patch.object(SourceFileLoader, "get_code", get_edited_code):
        status = pytest.main(arguments, [observer])
    if observer.problem:
        return False, f"{removal.name}: {observer.problem}"
    if status == pytest.ExitCode.OK:
        return False, f"{removal.name}: {removal.test} passes without it"
    if not observer.failure:
        return False, f"{removal.name}: {removal.test} could not be run"
    return True, f"{removal.name} ({observer.failure})"


def check(like: str, jobs: int) -> Iterator[tuple[bool, str]]:
    """Yield for each rule with that text in its name whether its test catches its removal, and a line about it."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(PRELOADED)

    def run_apart(removal: Removal) -> tuple[bool, str]:
        with ProcessPoolExecutor(1, context) as process:
            try:
                return process.submit(_run, removal).result()
            except BrokenProcessPool:
                return False, f"{removal.name}: {removal.test} hangs or crashes without it"

    with ThreadPoolExecutor(jobs) as threads:
        yield from threads.map(run_apart, [each for each in read_all() if like in each.name])
