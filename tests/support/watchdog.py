"""One thread that enforces every test's timeout, which is stretched on a busy machine.

pytest-timeout would start and join a thread for each test, which takes longer than most tests do on a busy machine.
"""

import functools
import os
import threading
import time

import pytest
from pytest_timeout import timeout_timer

from tools.harness.patience import Patience

INTERVAL = 0.5
_watched = []
"""The running test's deadline, with the test and its settings."""


def _watch():
    while True:
        time.sleep(INTERVAL)
        for deadline, item, settings in list(_watched):
            if deadline.has_run_out():
                _watched.clear()
                timeout_timer(item, settings)


@functools.cache
def _start_watching(pid):
    """Start the thread once in each process, since a fork does not inherit it."""
    threading.Thread(target=_watch, name="watchdog", daemon=True).start()


@pytest.hookimpl(optionalhook=True)
def pytest_timeout_set_timer(item, settings):
    _start_watching(os.getpid())
    _watched[:] = [(Patience(settings.timeout), item, settings)]
    return True


@pytest.hookimpl(optionalhook=True)
def pytest_timeout_cancel_timer():
    _watched.clear()
    return True
