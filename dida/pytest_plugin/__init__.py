"""The pytest fixture `dida_client`. pytest loads this module in every session, so it imports the rest on first use."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterator
from contextlib import suppress
from textwrap import indent
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from dida.client.sync import Client

UNSEEN_FAILURES = "failed DIDA runs that the test never looked at"
MAX_LISTED_TESTS = 5


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("dida_operators", "directory in which dida_client looks up operators by name", default="operators")


def pytest_configure(config: pytest.Config) -> None:
    """Put the import roots of the project's `[app]` on `sys.path`, so that tests import its modules as workers do."""
    start = config.invocation_params.dir
    files = (each / "dida.toml" for each in (config.rootpath, start, *start.parents))
    if (file := next(filter(os.path.isfile, files), None)) is None:
        return
    from dida.errors import UserError
    from dida.machine.project.config import Project, load, resolved

    with suppress(UserError, OSError):  # the fixture reports it, and other tests need not care
        if app := load(file, Project).app:
            roots = (os.path.normpath(file.parent / root) for root in resolved(app, file.parent).path)
            sys.path += [root for root in roots if root not in sys.path]


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Under `--pdb`, keep the exceptions of the test's steps."""
    uses_dida = "dida.testing" in sys.modules or "dida_client" in getattr(item, "fixturenames", ())
    if uses_dida and item.config.getoption("usepdb", False):
        from dida.testing.post_mortem import step_errors

        step_errors.collect()


@pytest.hookimpl(tryfirst=True)
def pytest_exception_interact(call: pytest.CallInfo[object]) -> None:
    """Let `--pdb` stop where a step has raised its exception, and not where the client has reported it."""
    if call.excinfo is None or "dida.testing" not in sys.modules:
        return
    from dida.testing.post_mortem import library_depth, step_errors, user_traceback

    error = step_errors.behind(call.excinfo.value)
    if error is None:
        return
    frames = user_traceback(error, skip_last=library_depth(user_traceback(error)))
    if frames is not None:
        call.excinfo = pytest.ExceptionInfo.from_exc_info((type(error), error.with_traceback(frames), frames))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """List the unseen failures, since pytest hides the log of a test that passes."""
    tests = []
    for report in terminalreporter.getreports(""):  # the setups and teardowns that have passed
        for title, text in getattr(report, "sections", ()):
            if UNSEEN_FAILURES in title:
                tests.append(f"{report.nodeid}\n{indent(text, '  ')}")
    if tests:
        terminalreporter.section(UNSEEN_FAILURES, yellow=True)
        terminalreporter.line("\n".join(tests[:MAX_LISTED_TESTS]))
    if len(tests) > MAX_LISTED_TESTS:
        terminalreporter.line(f"{len(tests) - MAX_LISTED_TESTS} more tests have such runs, which pytest -rP shows")


@pytest.fixture
def dida_client(pytestconfig: pytest.Config, request: pytest.FixtureRequest) -> Iterator[Client]:
    """A DIDA client whose runs execute in this process, with an empty in-memory storage and virtual time."""
    from dida.functions.resources import close_resources
    from dida.testing import local_client

    folder = pytestconfig.getini("dida_operators")
    in_root = pytestconfig.rootpath / folder
    with local_client(str(in_root if in_root.is_dir() else pytestconfig.invocation_params.dir / folder)) as client:
        yield client
    close_resources()

    # A warning would fail the test under `-W error`.
    failures = client.system.unseen_failures()
    for text in failures:
        logging.getLogger("dida.testing").warning("%s (the test never looked at this run)", text)
    request.node.add_report_section("teardown", UNSEEN_FAILURES, "\n".join(failures))
