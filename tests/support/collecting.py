"""Makes the collection of the tests cheap, since every worker of pytest-xdist repeats it."""

import fcntl
import gc
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Importing the tests makes millions of objects that stay, so a search for garbage meanwhile is wasted."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """Let one worker rewrite a file's assertions, which is most of the cost. The others then find its bytecode."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with _locked(collector.path):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(config: pytest.Config) -> Generator[None, object, object]:
    """Let one worker fill Hypothesis's cache of the constants in our source, for which it parses every module."""
    with _locked(Path(__file__)):
        if not (config.rootpath / ".hypothesis" / "constants").exists():
            return (yield)
    return (yield)


@contextmanager
def _locked(path: Path) -> Iterator[None]:
    with path.open("rb") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # closing is not enough if an import has forked
