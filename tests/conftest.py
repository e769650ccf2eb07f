"""What all tests share: nothing logged, nothing left in the reactor; node processes that end with their test."""

from __future__ import annotations

import compileall
import functools
import gc
import inspect
import os
import signal
import time
import zlib
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import Any

import pytest
import pytest_twisted
from twisted.internet import task
from twisted.internet.defer import Deferred
from twisted.internet.process import ProcessReader, ProcessWriter
from twisted.logger import ILogObserver, LogEvent, LogLevel, formatEvent, globalLogPublisher
from twisted.python.failure import Failure
from zope.interface import provider

from dida.base.permissions import ACCESS, ACCESS_BY_OPTION, OPEN_ACCESS
from dida.pytest_plugin import UNSEEN_FAILURES
from tests.support.schedulers import System
from tools.harness import forked, secured
from tools.harness.nodes import NO_PROJECT_LIST, ROOT, NodeProcess, environment, free_port

pytest_plugins = [
    f"tests.support.{name}"
    for name in ("collecting", "cpu_times", "examples", "script_logs", "skips", "tiers", "watchdog")
]

MAX_WORKERS = 8
SYSTEM_DIRECTORIES = {ROOT / "tests" / "contract", ROOT / "tests" / "system"}
GARBAGE_BUDGET = 0.01
"""CPU seconds of searches for garbage after which what the tests have left is no longer searched."""
_searches: list[float] = []
SETTLING_ITERATIONS = 50
"""Reactor iterations for what a test closed at its end to be gone."""
EXIT_TIMEOUT = 10.0
"""Seconds for the exit of a process that a test has ended."""


def pytest_sessionstart(session: pytest.Session) -> None:
    if not hasattr(session.config, "workerinput"):
        compileall.compile_dir(ROOT / "dida", quiet=2)  # once, instead of in every node process
    _reset_inherited_state()
    os.environ.setdefault("PYTHONPATH", str(ROOT))  # for the nodes of a PCS that runs inside a test
    gc.set_threshold(20_000)  # as in a node
    if secured.SECURED:
        secured.begin()


def _reset_inherited_state() -> None:
    """Keep how pytest was started, as by `nohup` or a shell's `&`, from reaching the processes that tests start."""
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in (signal.SIGHUP, signal.SIGQUIT, signal.SIGTERM):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda number, frame: None)  # unlike SIG_IGN, a handler does not survive exec
    os.umask(0o022)
    for name in ("DIDA_URL", "DIDA_TOKEN"):
        os.environ.pop(name, None)
    os.environ.update(NO_PROJECT_LIST)


def pytest_xdist_auto_num_workers() -> int:
    """Use two more workers than there are cores: many tests wait, but each may start ten processes at once."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return min(cores + 2, MAX_WORKERS)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Mark tests by their folder, and run the system tests first, so that no long file is left for the end.

    The other files are mixed in a fixed order. The tests of some folders mostly wait, and would leave the cores idle.
    """
    for item in items:
        if item.path.parent in SYSTEM_DIRECTORIES or "start_node" in item.fixturenames:
            item.add_marker("system")
        if item.get_closest_marker("smoke"):
            item.add_marker("long")
    slow = {item.path for item in items if item.get_closest_marker("system") or item.get_closest_marker("smoke")}
    items.sort(key=lambda item: 0 if item.path in slow else 1 + zlib.crc32(item.path.name.encode()))


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Two things that pytest-twisted does not do well.

    A test by Hypothesis is a plain call: pytest-twisted would wrap it anew for each of its parameters. And an async
    test has a deadline inside the reactor, because pytest-timeout can only end the whole run when the reactor waits.
    """
    test = pyfuncitem.obj
    if hasattr(test, "hypothesis"):
        test(**{name: pyfuncitem.funcargs[name] for name in pyfuncitem._fixtureinfo.argnames})
        return True
    if inspect.iscoroutinefunction(test):
        marker = pyfuncitem.get_closest_marker("timeout")
        limit = float(marker.args[0] if marker else pyfuncitem.config.getini("timeout"))

        @functools.wraps(test)
        async def limited(**arguments: Any) -> None:
            await Deferred.fromCoroutine(test(**arguments)).addTimeout(limit - 5, _reactor(), _where)

        pyfuncitem.obj = limited
    return None


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Keep the runs that these tests fail on purpose out of the summary."""
    report = yield
    report.sections = [(title, text) for title, text in report.sections if UNSEEN_FAILURES not in title]
    return report


@pytest.fixture(scope="session", autouse=True)
def _all_set_up() -> None:
    """The reactor has its own readers; and what was there before the tests is not searched for garbage after each."""
    forked.install(environment())
    pytest_twisted.blockon(task.deferLater(_reactor(), 0))
    gc.collect()
    gc.freeze()


def pytest_runtest_logfinish() -> None:
    """Now and then what has stayed of the tests so far (reports, caches) is left out of the search for garbage, too.

    That search comes after each test. Here the test's own objects are gone, so none of them is left out.
    """
    if sum(_searches) > GARBAGE_BUDGET:
        _searches.clear()
        gc.collect()
        gc.freeze()


@pytest.fixture
def logged_errors() -> Iterator[list[LogEvent]]:
    """The errors logged during the test; one that expects some takes them out of the list."""
    found: list[LogEvent] = []

    @provider(ILogObserver)
    def observe(event: LogEvent) -> None:
        if event.get("log_level") in (LogLevel.error, LogLevel.critical) or event.get("isError"):
            found.append(event)

    globalLogPublisher.addObserver(observe)
    yield found
    globalLogPublisher.removeObserver(observe)


@pytest.fixture(autouse=True)
def _clean(logged_errors: list[LogEvent]) -> Iterator[None]:
    """Fails a test that logged an error, or left a call, a port or a connection behind in the reactor."""
    before = _in_reactor()
    yield
    left = _settle(before)
    began = time.thread_time()
    gc.collect()  # an error in a Deferred that nobody owned is logged now
    _searches.append(time.thread_time() - began)
    assert not left, "left in the reactor: " + ", ".join(map(repr, left))
    texts = [
        event["log_failure"].getTraceback() if "log_failure" in event else formatEvent(event) for event in logged_errors
    ]
    assert not texts, "logged errors:\n" + "\n".join(texts)


@pytest.fixture(autouse=True)
def _no_inherited_accounts() -> Iterator[None]:
    """A service that is made in this process restricts its ports through the environment, which must not outlast it."""
    variables = os.environ
    yield
    for name in (ACCESS, ACCESS_BY_OPTION, OPEN_ACCESS):
        variables.pop(name, None)


def _where(cancelled: Failure, seconds: float) -> Failure:
    """What a test fails with at its deadline: the CancelledError, whose traceback shows what it awaited."""
    return cancelled


def _reactor() -> Any:
    from twisted.internet import reactor

    return reactor


def _in_reactor() -> set[Any]:
    reactor = _reactor()
    return {*reactor.getDelayedCalls(), *reactor.getReaders(), *reactor.getWriters()}


def _settle(before: set[Any]) -> set[Any]:
    """Let what a test has closed go away, and return what is still left in the reactor.

    The kernel decides when a child's exit closes its pipes, so no number of iterations is enough for those.
    """
    deadline = time.monotonic() + EXIT_TIMEOUT
    iterations = 0
    while (left := _in_reactor() - before) and iterations < SETTLING_ITERATIONS:
        has_child = any(isinstance(each, ProcessReader | ProcessWriter) for each in left)
        if has_child and time.monotonic() < deadline:
            pytest_twisted.blockon(task.deferLater(_reactor(), 0.01))
        else:
            pytest_twisted.blockon(task.deferLater(_reactor(), 0))
            iterations += 1
    return left


@pytest.fixture
def fresh_interpreters(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start the test's programs as users do, instead of forking them."""
    monkeypatch.setattr(forked, "template", None)


@pytest.fixture
def port() -> int:
    """A free TCP port of the loopback interface."""
    return free_port()


@pytest.fixture
def start_node(tmp_path: Path) -> Iterator[Callable[..., NodeProcess]]:
    """Starts `twistd -n COMMAND OPTION…` as a process: `start_node("dida-worker", "--id", "w1", …, port=4001)`.

    `port` adds `--url`. Without `ready=False` it is waited for until it is. All end with the test.
    """
    started: list[NodeProcess] = []

    def start(command: str, *options: str, port: int | None = None, ready: bool = True) -> NodeProcess:
        url = () if port is None else ("--url", f"http://127.0.0.1:{port}")
        node = NodeProcess(command, *options, *url, folder=tmp_path, port=port)
        started.append(node)
        return node.wait_ready() if ready and port is not None else node

    yield start
    for node in started:
        node.ask_to_end()
    for node in started:
        node.end()


@pytest.fixture
def system(tmp_path: Path) -> Iterator[System]:
    """The system, started by the test."""
    made = System(tmp_path)
    for key, value in (("13", "1"), ("14", "one_ahead_of_13"), ("23", "11"), ("24", "one_ahead_of_23")):
        made.storage.group.put(key, value)
    yield made
    made.close()
