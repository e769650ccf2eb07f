"""A worker restarts its relay process, and reports one that does not work."""

from types import SimpleNamespace

import pytest
from twisted.internet.task import Clock

from dida.protocols.wire.deployments import Manifest
from dida.worker.hosts.group import HEALTH_CHECK_INTERVAL_SECONDS, RETRY_IMPORT_AFTER, RunnerLimits
from dida.worker.hosts.relay import MAX_STUCK_BEATS, STABLE_BEATS, RelayHost, RelayProcess
from dida.worker.runner import messages as m
from dida.worker.runner.code.source import CodeSource


class Worker:
    def __init__(self):
        self.clock = Clock()
        self.started = []
        log = SimpleNamespace(of_runner=print)
        settings = SimpleNamespace(
            reactor=self.clock,
            timeout=1,
            operator_timeout=1,
            log=log,
            time_to_end=1,
            executor_threads=0,
            limits=RunnerLimits(),
        )
        self.host = RelayHost(settings, CodeSource("."), ".")

    def run(self, beats, stuck=False):
        self.host.warm_up()
        process = self.started[-1]
        for message in [m.Loaded(0, Manifest()), *[m.Beat(0, stuck)] * beats]:
            process.on_message(message)
        self.clock.advance(HEALTH_CHECK_INTERVAL_SECONDS)
        return process


@pytest.fixture
def worker(monkeypatch):
    worker = Worker()
    monkeypatch.setattr(RelayProcess, "start", lambda process, variables: worker.started.append(process))
    return worker


def test_a_hung_relay_is_killed_and_reported_until_its_successor_makes_progress(worker):
    hung = worker.run(MAX_STUCK_BEATS, stuck=True)
    assert hung.retired
    hung.on_exit(-9)
    assert worker.run(STABLE_BEATS, stuck=True) is not hung
    assert "has hung" in worker.host.failure
    worker.run(STABLE_BEATS)
    assert not worker.host.failure


def test_only_repeated_crashes_are_reported(worker):
    worker.run(1).on_exit(-9)
    assert not worker.host.failure
    worker.run(1).on_exit(-9)
    assert "keeps being restarted" in worker.host.failure


def test_a_failed_import_is_reported_and_tried_again_later(worker):
    worker.host.warm_up()
    worker.started[0].on_message(m.Refused(0, "boom"))
    worker.started[0].on_exit(1)
    worker.host.warm_up()
    assert (len(worker.started), worker.host.failure) == (1, "cannot start: boom")
    worker.clock.advance(RETRY_IMPORT_AFTER)
    worker.run(1)
    assert (len(worker.started), worker.host.failure) == (2, "")
