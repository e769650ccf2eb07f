"""When a draining worker ends."""

from types import SimpleNamespace

import pytest
from twisted.internet.task import Clock
from twisted.logger import capturedLogs, formatEvent

from dida.machine.pcs.draining import DrainWatch
from dida.protocols.wire.runs import Drain
from dida.protocols.wire.stops import Awaited
from dida.worker.server.departure import Draining


@pytest.mark.parametrize("was_drained", [False, True])
def test_only_steps_that_cannot_run_again_outlast_the_limit(was_drained):
    clock = Clock()
    names = ["shop.charge (run r1)"]
    draining = Draining(clock, "w1", None, lambda: False, lambda: 2, lambda: None, lambda: names)
    if was_drained:
        draining.begin(Drain(within=1000))
    left = draining.begin(Drain(within=30, deadline=30), ends=True)
    clock.pump([1] * 100)
    assert not left.called
    names.clear()
    clock.advance(1)
    assert not left.called, "the outcome must still be reported"
    clock.advance(5)
    assert left.called


def test_a_stop_names_drain_once_and_waits_for_as_long_as_it_lasts():
    clock = Clock()
    step = SimpleNamespace(assignment=SimpleNamespace(operator="mail"), place=("r1", 0), durable_step=object())
    draining = Draining(clock, "w1", None, lambda: False, lambda: 1, lambda: None, running=lambda: [step])
    lines = []
    watch = DrainWatch(SimpleNamespace(id="w1", pid=7), Awaited.ALL, lines.append, 0.0)
    draining.begin(Drain(within=600), ends=True)
    for _ in range(2):
        watch.on_status(draining.obstacles, clock.seconds())
        assert watch.is_waiting
        with capturedLogs() as events:
            clock.advance(300)
    watch.on_status(draining.obstacles, clock.seconds())
    assert not watch.is_waiting
    steps, limit, interrupted = lines
    assert "is finishing mail (run r1)" in steps
    assert "in 600 s" in limit
    assert "drain under [worker]" in limit
    assert "interrupt mail (run r1)" in interrupted
    assert formatEvent(events[-2]) == "interrupting mail (run r1)"
    assert "--drain" in formatEvent(events[-1])


def test_a_worker_that_finishes_all_steps_limits_only_the_wait_for_its_reports() -> None:
    """A step may take a day, and its outcome then gets the whole time limit to reach a scheduler."""
    clock, steps = Clock(), ["slow"]
    draining = Draining(clock, "w1", None, lambda: False, lambda: len(steps), lambda: None)
    draining.finishes_all = True
    answer = draining.begin(Drain(within=30), ends=True)
    clock.pump([3600] * 24)
    steps.clear()
    clock.pump([1, 29])
    assert not answer.called
    clock.advance(1)
    assert answer.called


def test_a_worker_that_finishes_all_steps_has_time_to_report_even_without_a_drain_time() -> None:
    """Otherwise it would end before its schedulers know that it is leaving."""
    clock = Clock()
    draining = Draining(clock, "w1", None, lambda: False, lambda: 0, lambda: None)
    draining.finishes_all = True
    answer = draining.begin(Drain(within=0), ends=True)
    clock.advance(1)
    assert not answer.called


@pytest.mark.parametrize(("within", "seconds"), [(0, 0), (45, 45), (None, 120)])
def test_only_a_drain_that_names_no_time_gets_the_default(within, seconds):
    draining = Draining(Clock(), "w1", None, lambda: False, lambda: 1, lambda: None)
    draining.begin(Drain(within=within))
    assert draining.time_left == seconds
