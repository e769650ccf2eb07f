"""Runs with a unique key."""

import pytest

from dida.errors import BadRequest, IdInUse
from dida.protocols.wire.durable import ChangeQueue, Retry
from dida.protocols.wire.runs import TASK_ID, CallInfo
from dida.scheduler.ledger import retention
from dida.scheduler.ledger.aliases import run_id_for
from dida.scheduler.ledger.rows import Failure
from tests.support.ledgers import StoredLedger


@pytest.fixture
def it():
    return StoredLedger()


def test_a_key_has_one_open_run_and_is_free_once_that_has_ended(it):
    first = it.submit(unique="key")
    assert it.advance() == [first]
    it.fail_over()
    assert it.submit(unique="key") == first
    it.finish(first)
    assert [it.submit(unique="key")] == it.advance()


def test_a_run_does_not_stand_for_one_with_other_operators(it):
    it.submit(unique="key")
    with pytest.raises(IdInUse):
        it.submit(operators=("b",), unique="key")


def test_a_failed_run_is_not_retried_while_another_one_holds_its_key(it):
    failed = it.submit(unique="key")
    it.advance()
    it.jobs.on_failure(it.jobs.all[failed], Failure("raised"), 0, 0)
    it.submit(unique="key")
    with pytest.raises(BadRequest, match="holds the unique key"):
        it.answer(Retry(failed))


@pytest.mark.parametrize("fails_over", [False, True])
@pytest.mark.parametrize("pause", [5, 20])
def test_a_debounced_run_starts_once_with_the_last_input(it, pause, fails_over):
    """After the longer pause it is already due, but its queue holds it back."""
    it.answer(ChangeQueue("pause", "default"))
    run = it.submit("old", unique="key", debounce=10)
    it.advance(pause)
    assert it.submit("new", unique="key", debounce=10) == run
    it.answer(ChangeQueue("resume", "default"))
    assert it.advance() == []
    if fails_over:
        it.fail_over()
    assert (it.advance(9), it.advance(1), it.advance(60)) == ([], [run], [])
    assert it.jobs.all[run].input == "new"


@pytest.mark.parametrize("is_retried", [False, True])
def test_an_input_that_comes_after_the_start_gets_the_next_run(it, is_retried):
    first = it.submit("old", unique="key", debounce=10)
    assert it.advance(10) == [first]
    if is_retried:
        it.jobs.on_failure(it.jobs.all[first], Failure("raised"), 0, 0)
        it.answer(Retry(first))
    second = it.submit("new", unique="key", debounce=10)
    assert it.advance(10) == [first] * is_retried
    it.finish(first)
    assert it.advance() == [second]
    assert [job.input for job in it.jobs.all.values()] == ["old", "new"]


@pytest.mark.parametrize(
    ("sender", "options", "is_lost"), [("itself", {}, True), ("itself", {"debounce": 1}, False), ("another", {}, False)]
)
def test_a_run_that_joins_itself_gets_a_warning(it, sender, options, is_lost):
    runs = {"itself": it.submit(unique="key"), "another": it.submit()}
    it.advance()
    it.submit("page 2", unique="key", call=CallInfo(sent_by=runs[sender]), **options)
    it.advance()
    it.fail_over()
    assert ["debounce" in text for text in it.jobs.all[runs["itself"]].warnings] == [True] * is_lost


def test_the_id_of_a_task_that_has_joined_lasts_a_day_longer_than_the_run(it):
    run = it.submit(unique="key", tags={TASK_ID: "first"})
    for _ in range(2):
        it.submit(unique="key", tags={TASK_ID: "second"})
    it.advance(3 * retention.KEY_AGE)
    it.fail_over()
    it.finish(run)
    it.advance(retention.KEY_AGE - 1)
    assert [run_id_for(it.jobs, name) for name in ("first", "second", "third")] == [run, run, "third"]
    it.advance(2)
    assert run_id_for(it.jobs, "second") == "second"
    assert not [key for key in it.records if key.startswith("Key/")]


def test_only_the_newest_ids_of_joined_tasks_are_kept(it, monkeypatch):
    monkeypatch.setattr(retention, "MAX_JOINED_TASKS", 2)
    (run,) = {it.submit(unique="key", tags={TASK_ID: name}) for name in "abcd"}
    assert [run_id_for(it.jobs, name) for name in "abcd"] == [run, "b", run, run]
