"""The work log has each attempt's start, output, end and traceback once."""

import json

import pytest
import pytest_twisted

from dida.console.work_log import event_as_json, event_as_text
from dida.protocols.wire.work_events import WorkEvent
from tests.worker.support.node import Stage
from tests.worker.support.printing import log, outcome  # noqa: F401


@pytest.fixture
def stage(tmp_path):
    stage = Stage(tmp_path)
    stage.events = []
    stage.start("w1", timeout=30.0).operators.log.show = stage.events.append
    yield stage
    stage.close()


@pytest_twisted.ensureDeferred
async def test_an_attempt_is_logged_in_order_and_nowhere_else(stage, log):  # noqa: F811
    stage.operator("print('one'); print('two', end=''); return str(1 // len(input))")
    await outcome(stage, "Op@w1")
    assert [(each.event, each.text) for each in stage.events] == [
        ("started", ""),
        ("output", "one"),
        ("output", "two"),
        ("succeeded", ""),
    ]
    failed = await outcome(stage, "Op@w1", input="")
    assert (stage.events[-1].event, stage.events[-1].run) == ("failed", failed.run)
    assert "ZeroDivisionError" in stage.events[-1].traceback
    assert not [line for line in log if failed.run in line]


@pytest_twisted.ensureDeferred
async def test_a_traceback_that_the_task_has_logged_is_not_repeated(stage):
    stage.operator("try: 1 // 0\n        except Exception: import traceback; traceback.print_exc(); raise")
    await outcome(stage, "Op@w1")
    assert "".join(map(event_as_text, stage.events)).count("Traceback") == 1


def test_the_text_of_users_stays_within_the_lines_of_its_run():
    event = WorkEvent(0, "failed", "r1", "send", attempt=2, seconds=1.5, text="a\x1b[2J\r\nb", traceback="c\nd")
    prefix = "1970-01-01T00:00:00.000Z r1 send "
    lines = [r"failed after 1.500 s (attempt 2): a\x1b[2J\r", "| b", "| c", "| d"]
    assert event_as_text(event).splitlines() == [prefix + line for line in lines]
    narrow = [line.partition(" r1 ")[2] for line in event_as_text(event, is_narrow=True).splitlines()]
    assert narrow == [f"send {lines[0]}", *lines[1:]]
    (line,) = event_as_json(event, "w1").splitlines()
    assert json.loads(line).items() >= {"run": "r1", "level": "error", "text": event.text, "traceback": "c\nd"}.items()
