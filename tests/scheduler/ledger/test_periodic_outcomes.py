"""The last outcome of a periodic task's schedule is that of the task, unless the task could not be sent."""

import pytest

from dida.protocols.wire.durable import ListSchedules, Retry
from dida.protocols.wire.runs import CallInfo
from tests.scheduler.ledger.support import Beat


@pytest.fixture
def beat():
    return Beat()


def test_it_follows_the_task_across_leaders_and_retries(beat):
    task = beat.next_task()
    assert beat.outcome == (None, None)
    assert (
        beat.ledger.schedules.listing(ListSchedules())["schedules"][0]["last_run"],
        beat.jobs.all[task].application,
    ) == (task, "a")
    beat.advance()
    beat.fail_over()
    beat.fail(task)
    assert beat.outcome == ("failed", task)
    beat.answer(Retry(task))
    beat.advance()
    beat.finish(task)
    assert beat.outcome == ("done", task)


def test_neither_a_sender_nor_an_earlier_task_ends_a_failure(beat):
    earlier = beat.next_task()
    sender = beat.next_sender()
    task = beat.send(sender)
    beat.fail(task)
    beat.finish(sender)
    beat.finish(earlier)
    beat.next_task()
    beat.finish(beat.next_sender())  # it has sent nothing
    assert beat.outcome == ("failed", task)


def test_a_dropped_time_is_the_outcome_until_a_later_task_ends(beat):
    earlier = beat.next_task()
    sender = beat.next_sender()
    beat.fail(sender)
    beat.finish(earlier)
    assert beat.outcome == ("failed", sender)
    task = beat.next_task()
    assert beat.outcome == ("failed", sender)
    beat.finish(task)
    assert beat.outcome == ("done", task)


def test_a_time_that_was_skipped_quietly_does_not_hide_the_task_before_it(beat):
    task = beat.next_task()
    sender = beat.next_sender()
    beat.finish(sender)
    assert beat.outcome == ("done", sender)
    beat.fail(task)
    assert beat.outcome == ("failed", task)


@pytest.mark.parametrize("failing", [0, 1])
def test_a_time_has_failed_if_one_of_its_tasks_has(beat, failing):
    sender = beat.next_sender()
    tasks = [beat.send(sender, number) for number in range(2)]
    for task in reversed(tasks):
        (beat.fail if task == tasks[failing] else beat.finish)(task)
    assert beat.outcome == ("failed", tasks[failing])


def test_other_runs_do_not_count(beat):
    task = beat.next_task()
    others = beat.submit(call=CallInfo(sent_by=task)), beat.submit(application="a")
    beat.advance()
    for each in others:
        beat.fail(each)
    assert beat.outcome == (None, None)
