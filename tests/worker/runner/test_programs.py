"""The programs that a step starts."""

import os
import pickle  # noqa: TID251 - multiprocessing does
import signal
from contextvars import copy_context

import pytest

from dida.worker.runner import programs

pytestmark = pytest.mark.system


@pytest.fixture
def step():
    programs.watch_programs()
    context = copy_context()
    context.run(programs.Programs().enter)
    return context


def test_the_wrapped_system_behaves_like_the_original(step):
    assert pickle.loads(pickle.dumps(os.system)) is os.system
    os.putenv("ONLY_IN_C", "3")
    try:
        assert step.run(os.system, "exit $ONLY_IN_C") == 3 << 8
    finally:
        os.unsetenv("ONLY_IN_C")


def test_a_program_that_starts_after_the_timeout_is_killed_too(step, monkeypatch):
    monkeypatch.setattr(programs, "GRACE", 0.05)
    step[programs.current].kill()
    assert [step.run(os.system, "sleep 5") for _ in range(2)] == [signal.SIGKILL] * 2
