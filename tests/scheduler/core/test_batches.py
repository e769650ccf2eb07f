"""What the leader says about many runs at once: which are stored, and which have ended."""

import pytest

from dida.protocols.wire.batches import StartRuns
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.runs import CallInfo, Run
from dida.scheduler.core.awaited_runs import ended_among
from tools.harness.leaders import LeadingScheduler


@pytest.fixture
def leader():
    return LeadingScheduler()


def run(input, **options):
    return Run(input, ("a",), durable=True, id=input, **options)


def start_runs(leader, *runs):
    return leader.start(leader.machine.requests.submit_all(StartRuns(runs), lambda run: run.input != "unready"))


def inputs(leader):
    return {job.id: job.input for job in leader.ledger.jobs.all.values()}


@pytest.mark.parametrize("other", [run("unready"), run("new", queue="new"), run("later", after={"9:other": 5})])
def test_a_batch_ends_before_the_first_run_that_needs_more(leader, other):
    """The sender takes the ids for those of its first runs."""
    (reply,) = start_runs(leader, run("first"), other, run("last"))
    assert inputs(leader) == dict(zip(reply.object["runs"], ["first"], strict=True))


@pytest.mark.parametrize(("room", "refused"), [(2, None), (1, "unavailable")])
def test_the_reply_to_a_batch_waits_for_the_commit_of_its_runs(leader, room, refused):
    leader.ledger.environment.max_backlog = room
    leader.delay()
    replies = start_runs(leader, run("first"), run("second"))
    assert not replies
    leader.release()
    assert (len(replies[0].object["runs"]), replies[0].object.get("refused")) == (room, refused)


def test_a_run_has_not_ended_until_that_is_committed(leader):
    job = leader.submit("a")
    request = leader.reply(leader.asked(Execute)[-1])
    leader.delay()
    leader.end(request)
    assert (job.phase, ended_among(leader.machine, [job.id])) == ("done", {})
    leader.release()
    assert ended_among(leader.machine, [job.id]) == {"ended": {job.id: "out"}}


def test_the_output_of_a_sensitive_run_is_left_out(leader):
    """A viewer may ask."""
    job = leader.submit("a", call=CallInfo(sensitive=True))
    leader.end(leader.reply(leader.asked(Execute)[-1]))
    assert ended_among(leader.machine, [job.id]) == {"ended": {job.id: None}}
