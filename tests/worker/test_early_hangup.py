"""A terminal that closes while a runner's interpreter is starting must not fail the import of the application."""

import signal
from unittest.mock import MagicMock

from twisted.internet.task import Clock

from dida.base.signal_masks import blocked_signals
from dida.worker.hosts.process import RunnerProcess
from dida.worker.runner.process.launch import ignore_requests_to_stop


def is_hangup_blocked():
    return signal.SIGHUP in signal.pthread_sigmask(signal.SIG_BLOCK, ())


def test_a_runner_starts_with_the_hangup_blocked(monkeypatch):
    monkeypatch.setattr(RunnerProcess, "begin_import", lambda self: None)
    reactor, inherited = Clock(), []
    reactor.spawnProcess = lambda *_, **__: inherited.append(is_hangup_blocked())
    RunnerProcess(reactor, MagicMock(source=MagicMock(python="", deployment="")), print, print).start({})
    assert inherited == [True]
    assert not is_hangup_blocked()


def test_a_runner_unblocks_it_once_it_has_a_handler(monkeypatch):
    """The programs that a task starts would otherwise inherit the mask."""
    was_blocked = {}
    monkeypatch.setattr(signal, "signal", lambda number, _: was_blocked.update({number: is_hangup_blocked()}))
    with blocked_signals(signal.SIGHUP):
        ignore_requests_to_stop()
        assert not is_hangup_blocked()
    monkeypatch.undo()
    assert was_blocked[signal.SIGHUP]
