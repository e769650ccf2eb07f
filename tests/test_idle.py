"""Periodic work slows down while there is nothing to do, and speeds up again when there is."""

import re

from twisted.internet.task import Clock

from dida.machine.pcs.output_polling import OutputPolling
from dida.protocols.monitor import prometheus
from dida.supervisor import backups as schedule

TEN_SECONDS = [0.01] * 1000


def test_lag_is_sampled_often_only_while_the_process_is_busy(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(prometheus, "cpu_time", lambda: max(0, clock.seconds() - 10))
    metrics = prometheus.Exposition(clock, list)

    def samples():
        return int(re.search(rb"reactor_turn_seconds_count (\d+)", metrics.text())[1])

    metrics.start()
    clock.pump(TEN_SECONDS)
    assert 9 <= samples() <= 11
    clock.pump(TEN_SECONDS)
    assert samples() > 80
    metrics.stop()
    assert not clock.getDelayedCalls()


def test_output_is_read_often_only_while_nodes_print():
    clock = Clock()
    reads = []

    def read():
        reads.append(clock.seconds())
        return clock.seconds() < 5

    polling = OutputPolling(clock, read, has_console=False)
    polling.start()
    clock.pump(TEN_SECONDS)
    assert len(reads) > 70
    reads.clear()
    clock.pump(TEN_SECONDS)
    assert 9 <= len(reads) <= 11
    polling.stop()
    polling.expect_output()
    assert not clock.getDelayedCalls()


def test_the_backup_schedule_parses_its_settings_only_when_they_change(tmp_path, monkeypatch):
    parsed, plans = [], []
    load = schedule.load
    monkeypatch.setattr(schedule, "load", lambda *arguments: parsed.append(1) or load(*arguments))
    monkeypatch.setattr(schedule.Schedule, "tick", lambda self, plan, now: plans.append(plan and plan.keep))
    duty = schedule.Schedule(tmp_path / ".dida", None, "", None)
    duty.run_once(0.0)
    for keep in (3, 3, 4, 4):
        (tmp_path / "dida.toml").write_text(f'[backup]\nto = "{tmp_path}/b"\nevery = "1h"\nkeep = {keep}\n')
        duty.run_once(0.0)
    assert plans == [None, 3, 3, 4, 4]
    assert len(parsed) == 3
