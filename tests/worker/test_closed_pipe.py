"""The pipe to a runner that the worker has closed."""

import os

import pytest
from twisted.internet.testing import MemoryReactorClock

from dida.protocols.wire.deployments import Manifest
from dida.worker.hosts.forks import Forked
from dida.worker.hosts.process import RunnerProcess
from dida.worker.runner import messages as m
from dida.worker.runner.code.source import CodeSource


def test_it_ends_at_once_but_its_number_stays_taken_for_the_rest_of_the_turn():
    reactor, (reading, writing) = MemoryReactorClock(), os.pipe()
    runner = RunnerProcess(reactor, m.Launch(CodeSource("."), None, 0, 0), lambda runner: None, print)
    runner.makeConnection(Forked(reactor, runner, print, {m.FROM_WORKER: writing}))
    runner.on_message(m.Loaded(0, Manifest()))
    runner.close()
    with open(reading, "rb") as received:
        assert len(received.readlines()) == 1  # the launch
        os.fstat(writing)
        reactor.advance(0)
        with pytest.raises(OSError):
            os.fstat(writing)
