"""A deadline moves on while a process makes progress, up to an outer bound."""

import os
import subprocess
import sys

import pytest
from twisted.internet.task import Clock

from dida.process.progress_deadline import MAX_EXTENSION_FACTOR, Activity, ProgressDeadline, ProgressTimer, activity


def ending(at, **options):
    """Return when a timer of ten seconds fires, and whether at its outer bound. `at` gives the activity by time."""
    clock, fired = Clock(), []
    timer = ProgressTimer(clock, lambda: at(clock.seconds()), 10, lambda: fired.append(clock.seconds()), **options)
    clock.pump([1] * 300)
    [when] = fired
    assert not timer.active()
    return when, timer.deadline.exhausted


@pytest.mark.parametrize(
    ("at", "expected"),
    [
        pytest.param(lambda now: Activity(), (10, False), id="asleep"),
        pytest.param(lambda now: Activity(min(now, 2)), (10, False), id="stuck after its start"),
        pytest.param(lambda now: Activity(now / 1000), (10, False), id="only its timers run"),
        pytest.param(lambda now: Activity(min(now, 40) / 15), (45, False), id="slow, then stuck"),
        pytest.param(lambda now: Activity(0, runnable=now < 30), (30, False), id="waits for a core"),
        pytest.param(Activity, (10 * MAX_EXTENSION_FACTOR, True), id="endless loop"),
    ],
)
def test_a_timer_fires_once_there_is_no_progress(at, expected):
    assert ending(at) == expected


def test_the_outer_bound_can_be_given():
    assert ending(Activity, limit=33) == (33, True)


def test_a_wait_that_ends_early_never_looks():
    clock = Clock()
    timer = ProgressTimer(clock, lambda: pytest.fail("looked"), 10, lambda: pytest.fail("fired"))
    clock.advance(4)
    timer.cancel()
    timer.cancel()
    assert clock.getDelayedCalls() == []


def test_a_caller_that_was_itself_delayed_looks_twice_before_it_gives_up():
    deadline = ProgressDeadline(Activity, 10, now=0)
    assert [deadline.passed(now) for now in (30, 31, 35, 36)] == [False, False, True, True]


def test_the_activity_of_a_process_includes_its_children():
    burn = "import sys, time\nwhile time.process_time() < 0.05: pass\nprint(flush=True)\nsys.stdin.read()"
    start = f"import subprocess, sys; subprocess.run([sys.executable, '-S', '-c', {burn!r}])"
    with subprocess.Popen([sys.executable, "-S", "-c", start], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        child.stdout.readline()
        assert activity(child.pid).cpu_seconds - activity(child.pid, children=False).cpu_seconds >= 0.02
    assert activity(child.pid) == activity(None) == Activity()
    assert activity(os.getpid()).runnable
