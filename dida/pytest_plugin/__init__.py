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

from dida.client.connections.under_test import session

if TYPE_CHECKING:
    from dida.client.sync import Client

UNSEEN_FAILURES = "failed DIDA runs that the test never looked at"
REAL_CONNECTIONS = "connections to a real DIDA system from tests with dida_client"
MAX_LISTED_TESTS = 5


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addini("dida_operators", "directory in which dida_client looks up operators by name", default="operators")
    parser.addini("dida_connect", "the system that tests reach without a URL: test or real", default="test")


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Apply `dida_connect` before a conftest.py or another plugin imports the application, which may connect."""
    _apply_connect_setting(early_config)


def pytest_configure(config: pytest.Config) -> None:
    _apply_connect_setting(config)  # a plugin that a conftest.py loads has missed the earlier hook
    _add_import_roots(config)


def _apply_connect_setting(config: pytest.Config) -> None:
    value = config.getini("dida_connect")
    if value not in ("test", "real"):
        raise pytest.UsageError(f"invalid dida_connect {value!r}: write test or real")
    before, session.connect = session.connect, value
    config.add_cleanup(lambda: setattr(session, "connect", before))


def _add_import_roots(config: pytest.Config) -> None:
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
    """Watch for connections to a real system. Under `--pdb`, keep the exceptions of the test's steps."""
    uses_fixture = "dida_client" in getattr(item, "fixturenames", ())
    if uses_fixture:
        from dida.client.connections.under_test import session

        session.uses_fixture = True

    uses_dida = uses_fixture or "dida.testing" in sys.modules
    if uses_dida and item.config.getoption("usepdb", False):
        from dida.testing.post_mortem import step_errors

        step_errors.collect()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Iterator[None]:
    """After a test's fixtures are torn down, add its connections to a real DIDA system to its report."""
    yield
    from dida.client.connections.under_test import session

    item.add_report_section("teardown", REAL_CONNECTIONS, "\n".join(sorted(session.notices)))
    session.notices.clear()
    session.uses_fixture = False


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
    """List the failed runs that no test has checked, and the tests that have connected to a real DIDA system.

    Both would otherwise go unnoticed, because pytest hides the log of a passing test.
    """
    _list_tests(terminalreporter, UNSEEN_FAILURES, "runs")
    _list_tests(terminalreporter, REAL_CONNECTIONS, "connections")


def _list_tests(terminalreporter: pytest.TerminalReporter, heading: str, noun: str) -> None:
    tests = []
    for report in terminalreporter.getreports(""):  # the setups and teardowns that have passed
        for title, text in getattr(report, "sections", ()):
            if heading in title:
                tests.append(f"{report.nodeid}\n{indent(text, '  ')}")
    if tests:
        terminalreporter.section(heading, yellow=True)
        terminalreporter.line("\n".join(tests[:MAX_LISTED_TESTS]))
    if len(tests) > MAX_LISTED_TESTS:
        terminalreporter.line(f"{len(tests) - MAX_LISTED_TESTS} more tests have such {noun}, which pytest -rP shows")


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
