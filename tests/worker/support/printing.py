"""Reads what a step has printed, and its outcome."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from twisted.logger import ILogObserver, LogEvent, formatEvent, globalLogPublisher
from zope.interface import provider

from dida.protocols.wire.chains import Ended, Failed
from dida.worker.runner.printing import Streams
from tests.worker.support.node import Stage


async def outcome(stage: Stage, *steps: str, input: str = "i", left: float = 60.0) -> Ended | Failed:
    """How a run ends in a process that prints as a worker's does."""
    streams = Streams()
    streams.start()  # not in a fixture: pytest has streams of its own for each phase of a test
    try:
        return await stage.outcome(stage.request(*steps, input=input, left=left))
    finally:
        streams.stop()


@pytest.fixture
def log() -> Iterator[list[str]]:
    """What is logged."""
    found: list[str] = []

    @provider(ILogObserver)
    def observe(event: LogEvent) -> None:
        found.append(formatEvent(event))

    globalLogPublisher.addObserver(observe)
    yield found
    globalLogPublisher.removeObserver(observe)
