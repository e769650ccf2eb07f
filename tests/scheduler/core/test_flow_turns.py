"""When the commands and outputs of a turn count."""

import pytest
from msgspec.structs import replace

from dida.errors import Unavailable, Unreachable
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.durable import ChangeQueue, Retry, Signal
from dida.protocols.wire.flows import Command, Event, Output, Turn, Turned
from dida.protocols.wire.grammar import unstructure
from dida.protocols.wire.live import ReadStream, Upgrade
from dida.protocols.wire.messages import Error, No
from dida.protocols.wire.runs import Cancel
from dida.scheduler.core.effects import FenceRun
from dida.scheduler.ledger.replay.turns import MAX_LOSSES, TURN_DEADLINE_SECONDS
from dida.scheduler.ledger.steps.step_times import StepTimes
from tools.harness.leaders import LeadingScheduler

CALL_A, CALL_B = Command("call", "a"), Command("call", "b")


@pytest.fixture
def leader(monkeypatch):
    monkeypatch.setattr(StepTimes, "is_short", lambda times, operator: True)
    return LeadingScheduler()


def answer_turn(leader, *commands, **fields):
    return leader.reply(leader.asked(Turn)[-1], Turned(commands, **fields))


def calling(leader):
    """Return a flow's job, and the request of its first call, which has the next turn attached."""
    job = leader.submit("main")
    answer_turn(leader, CALL_A)
    request = leader.reply(leader.asked(Execute)[-1])
    assert request.durable_step.turn
    return job, request


def history_of(leader, job):
    return leader.ledger.jobs.flows.histories[job.id]


def signal(leader, job):
    leader.start(leader.machine.requests.change(Signal(job.id, "go", "1")))


def test_a_result_is_recorded_with_the_time_that_its_flow_saw(leader):
    job, request = calling(leader)
    leader.end(request, turned=unstructure(Turned([CALL_B], time=1234.5)))
    history = history_of(leader, job)
    assert (history.events[-1].time, [each.name for each in history.commands]) == (1234.5, ["a", "b"])


@pytest.mark.parametrize("has_seen_it", [False, True])
def test_the_commands_of_an_attached_turn_are_dropped_if_an_event_was_recorded_meanwhile(leader, has_seen_it):
    job, request = calling(leader)
    signal(leader, job)
    if has_seen_it:
        answer_turn(leader)
    leader.end(request, turned=unstructure(Turned([CALL_B], time=1234.5)))
    history = history_of(leader, job)
    assert [each.kind for each in history.events] == ["start", "signal", "result"]
    assert [each.name for each in history.commands] == ["a"]


@pytest.mark.parametrize(("command", "items"), [(CALL_A, 1), (CALL_B, 0)])
def test_outputs_are_stored_only_once_the_replay_has_matched_the_history(leader, command, items):
    job, _ = calling(leader)
    leader.restart()
    signal(leader, job)
    answer_turn(leader, command, outputs=[Output("emit", values=["1"], number=1)])
    assert leader.ledger.jobs.streams.last(job.id) == items


def test_an_upgrade_is_replayed_again_if_the_history_has_changed(leader):
    job = leader.submit("main")
    wait = Command("wait", "go")
    answer_turn(leader, wait)
    replies = leader.start(leader.machine.on_request(leader.executions.shown(job.id), Upgrade(job.id), 10.0))
    replay = leader.asked(Turn)[-1]
    signal(leader, job)
    answer_turn(leader, CALL_A)
    leader.reply(replay, Turned([wait]))
    assert not replies
    assert len(answer_turn(leader, wait, replace(CALL_A, name="b")).events) == 2
    assert "would diverge" in replies[0].object["reason"]


def test_a_new_leader_gives_a_turn_to_a_flow_that_has_not_seen_all_its_events(leader):
    job = leader.submit("main")
    answer_turn(leader, Command("wait", "go"))
    signal(leader, job)
    leader.restart()
    assert [len(each.request.events) for each in leader.asked(Turn)] == [2]


def test_a_new_leader_ends_a_sleep_that_began_under_its_predecessor(leader):
    job = leader.submit("main")
    answer_turn(leader, Command("wait", seconds=60))
    leader.restart()
    leader.tick(60)
    assert history_of(leader, job).events[-1].kind == "timeout"
    assert len(leader.asked(Turn)) == 1


def test_a_flow_whose_session_is_gone_is_replayed_from_its_start(leader):
    job = leader.submit("main")
    answer_turn(leader, Command("wait", "go"))
    signal(leader, job)
    leader.tasks.resume(leader.asked(Turn)[-1], No())
    leader.settle()
    assert [(each.request.number, len(each.request.events)) for each in leader.asked(Turn)[1:]] == [(1, 1), (0, 2)]


def test_the_turn_of_a_lost_worker_goes_to_another_one_and_its_late_reply_does_not_count(leader):
    job = leader.submit("main")
    (first,) = leader.asked(Turn)
    del leader.workers.there[first.worker]
    leader.tick()
    leader.reply(first, Turned([CALL_A]))
    answer_turn(leader, CALL_B)
    assert [each.name for each in history_of(leader, job).commands] == ["b"]


def test_a_turn_from_before_a_replay_does_not_count(leader):
    job = leader.submit("main")
    leader.ledger.jobs.flows.replay(job)
    leader.tick()
    answer_turn(leader, CALL_A)
    answer_turn(leader, CALL_B)
    assert [each.name for each in history_of(leader, job).commands] == ["b"]


@pytest.mark.parametrize(("error", "phase"), [(Unavailable("broken"), "parked"), (Unreachable("refused"), "running")])
def test_a_flow_is_parked_only_if_workers_die_during_its_turns(leader, error, phase):
    job = leader.submit("main")
    for _ in range(MAX_LOSSES):
        leader.tasks.resume(leader.asked(Turn)[-1], error)
        leader.tick()
    assert job.phase == phase


@pytest.mark.parametrize(("has_begun", "phase"), [(False, "failed"), (True, "parked")])
def test_code_that_cannot_be_loaded_fails_a_flow_only_before_its_first_command(leader, has_begun, phase):
    job = leader.submit("main")
    if has_begun:
        answer_turn(leader, Command("wait", "go"))
        signal(leader, job)
    answer_turn(leader, problem="could not be imported")
    assert job.phase == phase


def test_a_flow_whose_replay_leaves_out_a_command_is_parked(leader):
    job, _ = calling(leader)
    leader.restart()
    signal(leader, job)
    answer_turn(leader)
    assert leader.ledger.jobs.all[job.id].phase == "parked"


def test_a_cancelled_flow_ends_although_its_code_cannot_be_loaded(leader):
    job = leader.submit("main")
    answer_turn(leader, Command("wait", "go"))
    leader.start(leader.machine.requests.change(Cancel(job.id)))
    answer_turn(leader, problem="could not be imported")
    assert job.phase == "cancelled"


@pytest.mark.parametrize("is_resumed", [False, True])
def test_a_paused_flow_gets_its_turn_when_it_is_resumed_or_the_pause_expires(leader, is_resumed):
    job = leader.submit("main")
    answer_turn(leader, Command("wait", "go"))
    leader.ledger.turns.pause(job)
    signal(leader, job)
    leader.tick()
    assert len(leader.asked(Turn)) == 1
    if is_resumed:
        leader.ledger.turns.resume(job)
    leader.tick(0 if is_resumed else TURN_DEADLINE_SECONDS)
    assert len(leader.asked(Turn)) == 2


def test_no_turn_travels_with_a_step_that_is_not_the_last_of_its_call(leader):
    leader.submit("main")
    answer_turn(leader, Command("call", "a b"))
    assert leader.asked(Execute)[-1].request.durable_step.turn is None


def test_a_waiting_flow_can_be_replayed(leader):
    job = leader.submit("main")
    answer_turn(leader, Command("wait", "go"))
    leader.ledger.jobs.flows.replay(job)
    leader.tick()
    assert [each.request.number for each in leader.asked(Turn)] == [0, 0]


def test_a_flow_has_one_turn_at_a_time(leader):
    signal(leader, leader.submit("main"))
    leader.tick()
    assert len(leader.asked(Turn)) == 1


def test_the_timer_of_a_flow_that_has_ended_does_not_fire(leader):
    job = leader.submit("main", run_deadline=60)
    answer_turn(leader, Command("return", value="out"))
    leader.tick(60)
    assert job.phase == "done"


def test_no_turn_travels_with_one_of_several_open_calls(leader):
    leader.submit("main")
    answer_turn(leader, CALL_A, CALL_B)
    assert [each.request.durable_step.turn for each in leader.asked(Execute)] == [None, None]


def test_only_losses_in_a_row_park_a_flow(leader):
    job = leader.submit("main")
    for _ in range(MAX_LOSSES):
        leader.tasks.resume(leader.asked(Turn)[-1], Unavailable("broken"))
        leader.tick()
        answer_turn(leader, Command("wait", "never"))
        signal(leader, job)
    assert job.phase == "running"


def test_a_retry_keeps_the_signals_that_came_after_the_event_that_has_failed_its_flow(leader):
    job = leader.submit("main")
    answer_turn(leader, Command("wait", "go"))
    signal(leader, job)
    answer_turn(leader, Command("raise", value="failed", rewind=(1, 1), cleanup=()))
    leader.start(leader.machine.requests.change(Retry(job.id)))
    assert [each.kind for each in leader.asked(Turn)[-1].request.events] == ["start", "signal"]


def test_a_parked_flow_can_be_cancelled(leader):
    job = leader.submit("main")
    answer_turn(leader, Command("wait", "go"))
    leader.ledger.jobs.flows.park(job, "has diverged")
    leader.start(leader.machine.requests.change(Cancel(job.id)))
    assert job.phase == "cancelled"


def test_a_turn_that_its_worker_refuses_for_good_is_not_repeated(leader):
    job = leader.submit("main")
    leader.tasks.resume(leader.asked(Turn)[-1], Error("bad-request", ("no",)))
    leader.tick()
    assert job.phase == "failed"


def test_a_reply_of_a_flow_outlives_its_leader(leader):
    job = leader.submit("main")
    answer_turn(leader, Command("wait", "go"), outputs=[Output("reply", "request", ["1"])])
    leader.restart()
    assert leader.ledger.jobs.answers.replies[job.id]["request"].value == "1"


def test_a_wait_that_a_held_signal_has_kept_open_times_out_once_that_is_gone(leader):
    job = leader.submit("main")
    answer_turn(leader, Command("wait", "go", seconds=10), Command("wait", "go"))
    history = history_of(leader, job)
    history.inbox.add(Event("signal", leader.wall(), -1, "1", "go", "held"))
    leader.tick(10)
    answer_turn(leader, Command("take", "held", target=1))
    leader.tick()
    assert [(each.kind, each.target) for each in history.events[1:]] == [("signal", -1), ("timeout", 0)]


@pytest.mark.parametrize("ending", ["raise", "restart"])
def test_the_open_calls_of_a_flow_are_cancelled_when_it_fails_or_restarts(leader, ending):
    job = leader.submit("main")
    answer_turn(leader, CALL_A, Command(ending, value="x"))
    assert [each.phase for each in leader.ledger.jobs.all.values() if each is not job] == ["cancelled"]


def test_a_restarted_flow_keeps_its_deadline(leader):
    job = leader.submit("main", run_deadline=60)
    answer_turn(leader, Command("restart", value="again"))
    answer_turn(leader, Command("wait", "go"))
    leader.tick(60)
    assert job.phase == "failed"


def test_a_call_from_before_a_restart_gives_no_result_to_the_new_history(leader):
    job = leader.submit("main")
    answer_turn(leader, CALL_A, Command("wait", "go"))
    request = leader.reply(leader.asked(Execute)[-1])
    signal(leader, job)
    leader.delay(FenceRun)
    answer_turn(leader, Command("restart", value="again"))
    answer_turn(leader, CALL_B)
    leader.end(request)
    leader.release()
    assert not [each for each in history_of(leader, job).events if each.kind in ("result", "error")]


def test_a_parked_flow_holds_no_slot(leader):
    leader.ledger.answer(ChangeQueue("set", "default", concurrency=1))
    leader.ledger.jobs.flows.park(leader.submit("main"), "kills its workers")
    assert leader.submit("a").phase == "running"


@pytest.mark.parametrize("ends", [False, True])
def test_the_reader_of_a_stream_is_woken_by_an_item_or_the_end_of_its_flow(leader, ends):
    job = leader.submit("main")
    replies = leader.start(leader.machine.on_request(leader.executions.shown(job.id), ReadStream(job.id, wait=5), 10.0))
    assert not replies
    if ends:
        answer_turn(leader, Command("return", value="out"))
    else:
        answer_turn(leader, Command("wait", "go"), outputs=[Output("emit", values=["1"])])
    assert replies


@pytest.mark.parametrize("dry_run", [False, True])
def test_an_upgrade_wakes_a_parked_flow_unless_it_is_a_dry_run(leader, dry_run):
    job, wait = leader.submit("main"), Command("wait", "go")
    answer_turn(leader, wait)
    leader.ledger.jobs.flows.park(job, "has diverged")
    leader.start(leader.machine.on_request(leader.executions.shown(job.id), Upgrade(job.id, dry_run=dry_run), 10.0))
    answer_turn(leader, wait)
    assert (job.phase == "parked") is dry_run


def test_an_upgrade_does_not_revive_a_flow_that_has_ended_during_its_replay(leader):
    job, wait = leader.submit("main"), Command("wait", "go")
    answer_turn(leader, wait)
    replies = leader.start(leader.machine.on_request(leader.executions.shown(job.id), Upgrade(job.id), 10.0))
    leader.ledger.jobs.flows.fail(job, "has reached its deadline")
    answer_turn(leader, wait)
    assert (job.phase, replies[0].object["upgraded"]) == ("failed", False)


@pytest.mark.parametrize("has_executed", [False, True])
def test_the_deadline_of_a_flow_begins_once_its_code_has_loaded(leader, has_executed):
    job = leader.submit("main", run_deadline=10.0)
    if has_executed:
        answer_turn(leader, Command("wait", seconds=1.0))
        leader.tick(1.5)
    leader.tasks.resume(leader.asked(Turn)[-1], Error("unavailable", ("could not be loaded",), {"wait": "import"}))
    leader.tick(20)
    assert job.phase == ("failed" if has_executed else "running")
    if not has_executed:
        answer_turn(leader, Command("wait", seconds=60.0))
        leader.tick(9)
        assert job.phase == "waiting"
        leader.tick(2)
        assert "deadline" in job.failure.reason
