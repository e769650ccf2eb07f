"""`async def` operators that do not let go of the reactor, in the process of the tests."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from traceback import format_tb
from typing import Any
from unittest.mock import Mock

import pytest
import pytest_twisted
from twisted.internet.defer import CancelledError, Deferred
from twisted.python.failure import Failure

from dida.base.timestamps import covers
from dida.worker.runner import deferreds, policy
from dida.worker.runner import interrupts as module
from dida.worker.runner.interrupts import Blocked, interrupts
from tests.worker.support.node import Stage


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(module, "CHECK_INTERVAL_SECONDS", 0.02)
    interrupts.stop()
    yield
    interrupts.stop()


def spin() -> None:
    while True:
        pass


def wait() -> None:
    time.sleep(60)


def catch() -> None:
    while True:
        with suppress(Exception):
            spin()


def use_what_others_need() -> None:
    """Much of the time it is in DIDA's code, which must not be left in the middle."""
    while True:
        covers({str(n): n for n in range(100)}, {str(n): n for n in range(100)})


@pytest.mark.parametrize("block", [spin, wait, catch, use_what_others_need])
@pytest.mark.parametrize("late", [False, True])
def test_it_is_ended_where_it_blocks(block: Callable[[], None], late: bool) -> None:
    first: Deferred[None] = Deferred()
    steps: list[str] = []

    async def process() -> None:
        if late:
            signal.alarm(0)  # as libraries end their own time-outs
            await first
        try:
            block()
        finally:
            steps.append("cleaned up")

    work = Deferred.fromCoroutine(interrupts.execute(process))
    first.callback(None)
    problems: list[Failure] = []
    work.addErrback(problems.append)
    assert problems[0].check(Blocked)
    assert "timestamps" not in "".join(format_tb(problems[0].getTracebackObject()))
    assert steps == ["cleaned up"]


def test_who_awaits_goes_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each look finds another piece: they may take as long as they like in all, and get results and exceptions."""
    monkeypatch.setattr(module, "CHECK_INTERVAL_SECONDS", 60)

    def work() -> None:
        signal.raise_signal(signal.SIGALRM)

    async def process() -> Any:
        for number in range(20):
            assert await results[number] == number
            work()
        with pytest.raises(ZeroDivisionError):
            await results[20]
        return "output"

    results: list[Deferred[int]] = [Deferred() for _ in range(21)]
    outputs: list[str] = []
    Deferred.fromCoroutine(interrupts.execute(process)).addCallback(outputs.append)
    for number in range(20):
        results[number].callback(number)
    results[20].errback(ZeroDivisionError())
    assert outputs == ["output"]


def test_an_operator_is_cancelled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "CHECK_INTERVAL_SECONDS", 60)
    never: Deferred[None] = Deferred()
    cancelled: list[bool] = []

    async def process() -> None:
        try:
            await never
        except CancelledError:
            cancelled.append(True)
            raise

    work = Deferred.fromCoroutine(interrupts.execute(process))
    work.addErrback(lambda failure: None)
    work.cancel()
    assert cancelled == [True]


@pytest.mark.parametrize(("limit", "is_interrupted"), [("timeout = 0.1", True), ("", False)])
@pytest_twisted.ensureDeferred
async def test_only_a_limit_that_the_user_has_set_interrupts(tmp_path, monkeypatch, limit, is_interrupted):
    monkeypatch.setattr(policy, "DEFAULT_TIMEOUT", 0.1)
    monkeypatch.setattr(deferreds, "_logged_as_blocking", set())
    monkeypatch.setattr(deferreds, "_log", log := Mock())
    source = "import time, dida\nclass Blocks:\n    {}\n    def configure_storage(self, storage): pass\n"
    source += "    async def process_record(self, *texts):\n        time.sleep({})\n        return 'slept'\n"
    stage = Stage(tmp_path)
    stage.start("w1", timeout=None)
    stage.put(source.format(limit, 60 if is_interrupted else 0.4))
    try:
        outcome = await stage.outcome(stage.request("Blocks@w1"))
    finally:
        stage.close()
    assert ("did not return within 0.1 s" in getattr(outcome, "reason", "")) == is_interrupted
    (call,) = log.warn.call_args_list
    assert call.kwargs["task"] == "Blocks" and call.kwargs["place"].endswith("ops.py line 8")
