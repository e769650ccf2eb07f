"""When a step of the test client admits the threads that it has started."""

import time
from threading import Event, Thread

import pytest

from dida.testing.lock import _Step


@pytest.fixture
def step(monkeypatch):
    """A step in the test's thread, whose clock stays at zero."""
    monkeypatch.setattr("dida.testing.lock.monotonic", lambda: 0.0)
    return _Step()


def eventually(condition):
    for _ in range(1000):
        if condition():
            return True
        time.sleep(0.01)
    return False


def test_a_step_that_joins_a_thread_admits_it_without_a_delay(step):
    started, admitted = Event(), []
    thread = Thread(target=lambda: admitted.append(started.wait(30) and eventually(step.admits_threads)))
    thread.start()
    started.set()
    thread.join()
    assert admitted == [True]
