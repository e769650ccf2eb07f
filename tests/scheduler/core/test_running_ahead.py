"""What the leader makes of atomic steps that a worker has run ahead."""

import pytest

from dida.base.versions import Version
from dida.errors import DidaError, UnknownOutcome
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.durable import ChangeQueue, Signal
from dida.protocols.wire.flows import AtomicSteps, Command, Turn, Turned
from dida.protocols.wire.messages import LedgerCommit
from dida.protocols.wire.runs import Cancel, Run
from dida.scheduler.ledger.leading import leadership
from dida.scheduler.ledger.replay.atomic import Proposal
from dida.scheduler.ledger.store.job_index import SECTIONS
from tests.scheduler.core.support import run_ahead
from tools.harness.leaders import LeadingScheduler


@pytest.fixture
def leader():
    return LeadingScheduler()


def calls_of(leader, job):
    return [each.name for each in leader.ledger.jobs.flows.histories[job.id].commands]


def gather(leader):
    """Keep a commit under way, so that all that follows goes into one batch."""
    leader.delay()
    leader.tick(leadership.HEARTBEAT)


def test_the_steps_commit_with_their_writes_and_their_history(leader):
    run_ahead(leader, job := leader.submit("main"))
    leader.restart()
    assert (leader.storage.values, calls_of(leader, job)) == ({"key": job.id}, ["a", "b"])


def test_the_further_commands_of_a_flow_wait_for_the_commit_of_its_steps(leader):
    job = leader.submit("main")
    leader.delay()
    run_ahead(leader, job)
    assert "b" not in calls_of(leader, job)
    leader.release()
    assert [each.request.assignment.operator for each in leader.asked(Execute)] == ["b"]


def test_the_steps_are_listed_in_order_among_runs_that_arrive_during_their_commit(leader):
    job = leader.submit("main")
    leader.delay()
    run_ahead(leader, job)
    leader.ledger.answer(Run("in", ("a",), durable=True, delay=60))
    leader.release()
    assert [each.number for each in leader.ledger.jobs.index.by_number(SECTIONS)] == [4, 3, 2, 1]


def test_steps_that_have_read_a_stale_record_have_no_effect(leader):
    job = leader.submit("main")
    leader.storage.write("key", "theirs")
    run_ahead(leader, job)
    assert (leader.storage.values, calls_of(leader, job), leader.asked(Execute)) == ({"key": "theirs"}, [], [])


def test_the_steps_do_not_count_if_an_event_was_recorded_since_their_turn_began(leader):
    job = leader.submit("main")
    leader.ledger.answer(Signal(job.id, "go", "1"))
    run_ahead(leader, job)
    assert (leader.storage.values, calls_of(leader, job)) == ({}, [])


@pytest.mark.parametrize(("key", "calls"), [("key", []), ("other", ["a", "b"])])
def test_two_flows_share_a_batch_only_if_their_keys_differ(leader, key, calls):
    first, second = leader.submit("main"), leader.submit("main")
    gather(leader)
    run_ahead(leader, first)
    run_ahead(leader, second, key)
    leader.release()
    assert (calls_of(leader, first), calls_of(leader, second)) == (["a", "b"], calls)
    assert leader.storage.values["key"] == first.id


def test_a_staged_batch_has_no_steps(leader, monkeypatch):
    monkeypatch.setattr(leadership, "MAX_KEYS", 10)
    job = leader.submit("main")
    gather(leader)
    for _ in range(11):
        leader.ledger.answer(Run("in", ("a",), durable=True, delay=60))
    run_ahead(leader, job)
    leader.release()
    assert max(len(each.request.writes) for each in leader.asked(LedgerCommit)) <= 1 + 10
    assert (leader.storage.values, calls_of(leader, job)) == ({}, [])


def test_a_refused_batch_is_sent_again_without_the_conflicting_flow(leader):
    ledger, stale, fresh = leader.ledger, leader.submit("main"), leader.submit("main")
    leader.storage.write("key", "theirs")
    gather(leader)
    run_ahead(leader, stale)
    run_ahead(leader, fresh, "other")
    leader.release()
    assert leader.machine.election.state.ledger is ledger
    assert (calls_of(leader, stale), calls_of(leader, fresh)) == ([], ["a", "b"])


def test_the_second_attempt_at_a_batch_is_not_taken_for_the_first_when_its_reply_is_lost(leader):
    leader.storage.write("key", "theirs")
    leader.ledger.depend(leader.storage.applied)  # so that the attempts do not differ in their timestamps
    job = leader.submit("main")
    leader.delay()
    run_ahead(leader, job)
    leader.answer(leader.to_storage[0])
    (second,) = leader.to_storage
    leader.result_of(second)
    leader.answer(second, UnknownOutcome("no reply"))
    leader.release()
    leader.tick(leadership.POLL_SECONDS)
    assert (calls_of(leader, job), leader.asked(Execute)) == ([], [])


def test_a_flow_goes_on_in_its_session_after_its_steps(leader):
    run_ahead(leader, job := leader.submit("main"))
    leader.end(leader.reply(leader.asked(Execute)[-1]))
    turn = leader.asked(Turn)[-1].request
    assert (turn.number, [each.target for each in turn.events]) == (2, [1])
    assert sum(each.parent == job.id for each in leader.ledger.jobs.all.values()) == 2


@pytest.mark.parametrize("cause", ["conflict", "pause"])
def test_a_flow_whose_steps_are_dropped_is_replayed(leader, cause):
    job = leader.submit("main")
    if cause == "conflict":
        leader.storage.write("key", "theirs")
    else:
        leader.ledger.answer(ChangeQueue("pause", "default"))
    run_ahead(leader, job)
    turns = [each.request for each in leader.asked(Turn)]
    assert ([each.number for each in turns], turns[-1].ahead) == ([0, 0], None)


def test_a_batch_is_committed_although_all_its_steps_are_dropped(leader):
    job = leader.submit("main")
    leader.ledger.answer(ChangeQueue("pause", "default"))
    run_ahead(leader, job)
    leader.restart()
    assert leader.ledger.jobs.backlogs["default"].settings.paused


@pytest.mark.parametrize(
    ("checks", "written", "conflicts"),
    [
        ({"read": None}, set(), False),
        ({"read": Version(1, 1)}, set(), True),
        ({}, {"read"}, True),
        ({}, {"written"}, True),
        ({"written": None}, set(), True),
    ],
)
def test_only_equal_reads_of_a_key_share_a_batch(checks, written, conflicts):
    steps = AtomicSteps([], {"read": None}, {"written": ["value"]}, {}, Turned())
    assert Proposal(None, None, steps).conflicts(checks, written) is conflicts


def test_a_batch_whose_steps_the_storage_cannot_take_is_sent_again_without_them(leader):
    ledger, job = leader.ledger, leader.submit("main")
    leader.delay()
    run_ahead(leader, job)
    leader.answer(leader.to_storage[0], DidaError("line-too-long"))
    leader.release()
    assert (leader.ledger, leader.storage.values, calls_of(leader, job)) == (ledger, {}, [])


def test_the_steps_of_a_flow_that_has_ended_meanwhile_have_no_effect(leader):
    job = leader.submit("main")
    gather(leader)
    run_ahead(leader, job)
    leader.ledger.answer(Cancel(job.id))
    leader.release()
    assert (job.phase, leader.storage.values) == ("cancelled", {})


def test_a_flow_that_ends_during_the_commit_of_its_steps_makes_no_further_call(leader):
    job = leader.submit("main")
    leader.delay()
    run_ahead(leader, job)
    leader.ledger.jobs.flows.fail(job, "has reached its deadline")
    leader.release()
    assert (job.phase, leader.asked(Execute)) == ("failed", [])


def test_a_new_leader_finds_the_steps_in_the_history_as_soon_as_their_writes_are_committed(leader):
    job = leader.submit("main")
    leader.delay()
    run_ahead(leader, job)
    leader.result_of(leader.to_storage[0])
    leader.restart()
    assert (leader.storage.values, calls_of(leader, job)) == ({"key": job.id}, ["a"])


@pytest.mark.parametrize("first", [{"checks": {}}, {"writes": {}}], ids=["only writes", "only reads"])
def test_a_flow_does_not_write_a_key_in_the_batch_in_which_another_one_uses_it(leader, first):
    jobs = leader.submit("main"), leader.submit("main")
    gather(leader)
    run_ahead(leader, jobs[0], **first)
    run_ahead(leader, jobs[1])
    leader.release()
    assert [calls_of(leader, job) for job in jobs] == [["a", "b"], []]


def test_the_commit_of_the_steps_depends_on_what_they_have_seen(leader):
    job = leader.submit("main")
    leader.delay()
    run_ahead(leader, job, after={"2:other": 5})
    assert leader.asked(LedgerCommit)[-1].request.after.get("2:other") == 5


def test_a_flow_gets_no_turn_during_the_commit_of_its_steps(leader):
    job = leader.submit("main")
    leader.delay()
    run_ahead(leader, job)
    assert len(leader.asked(Turn)) == 1


def test_the_history_after_refused_steps_outlives_its_leader(leader):
    job = leader.submit("main")
    leader.storage.write("key", "theirs")
    run_ahead(leader, job)
    leader.reply(leader.asked(Turn)[-1], Turned([Command("call", "a")]))
    leader.restart()
    assert calls_of(leader, job) == ["a"]


@pytest.mark.parametrize(("limit", "room"), [("MAX_BYTES", 80_000), ("MAX_KEYS", 40)])
def test_the_steps_of_all_flows_in_a_batch_share_its_room(leader, monkeypatch, limit, room):
    monkeypatch.setattr(leadership, limit, room)
    jobs = leader.submit("main"), leader.submit("main")
    gather(leader)
    for key, job in zip("xy", jobs, strict=True):
        checks = dict.fromkeys([key, *(f"{key}{number}" for number in range(20))])
        run_ahead(leader, job, key, checks=checks, writes={key: ["v" * 10_000]})
    leader.release()
    assert [calls_of(leader, job) for job in jobs] == [["a", "b"], []]
