"""The `--tier` option, which divides the tests of CI into those of `make test` and those of `make test-rest`."""

from collections.abc import Iterable
from pathlib import Path

import pytest

QUICK_LIST = Path(__file__).parent.parent / "quick.txt"


def listed() -> list[str]:
    """Return the folders, files and tests that `make test` runs."""
    lines = (line.strip() for line in QUICK_LIST.read_text().splitlines())
    return [line for line in lines if line and not line.startswith("#")]


def covers(entry: str, test: str) -> bool:
    """Return True if an entry of the list names the test with that id, or what contains it."""
    return test == entry or test.startswith((f"{entry}/", f"{entry}::", f"{entry}["))


def tier_of(test: str, marks: set[str], entries: Iterable[str]) -> str | None:
    """Return "quick" or "rest", or None for a test that CI does not run."""
    if "release" in marks or ("long" in marks and "smoke" not in marks):
        return None
    if marks.isdisjoint({"slow", "long"}) and any(covers(entry, test) for entry in entries):
        return "quick"
    return "rest"


def pytest_addoption(parser):
    parser.addoption("--tier", choices=["quick", "rest"], help="run tests/quick.txt, or all other tests of CI")


def pytest_configure(config):
    """Collect only what is listed, since importing the other files would take longer than many quick tests."""
    if config.getoption("--tier") == "quick":
        config.args = [str(config.rootpath / entry) for entry in listed()]


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    tier = config.getoption("--tier")
    if tier is None:
        return

    entries = listed()
    chosen, others = [], []
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        (chosen if tier_of(item.nodeid, marks, entries) == tier else others).append(item)
    config.hook.pytest_deselected(items=others)
    items[:] = chosen


def pytest_unconfigure(config):
    """End the output of `make test` with what ran, and with how to run the rest."""
    reporter = config.pluginmanager.get_plugin("terminalreporter")
    if reporter is None or config.getoption("--tier") != "quick" or config.getoption("--collect-only"):
        return
    if not hasattr(config, "workerinput"):
        passed = len(reporter.stats.get("passed", ()))
        failed = len(reporter.stats.get("failed", ())) + len(reporter.stats.get("error", ()))
        outcome = f"{passed:,} passed, {failed:,} failed" if failed else f"{passed:,} passed"
        reporter.write_line(f"Ran ruff and the quick tests ({outcome}). `make test-all` runs all checks and tests.")
