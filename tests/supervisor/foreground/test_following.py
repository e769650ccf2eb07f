"""The rules behind the work that `dida up` and `dida logs --follow` show."""

import pytest
from twisted.internet.task import Clock

from dida.console.floods import BURST_LINES, Floods
from dida.functions.flows.replay import Replay
from dida.protocols.wire.flows import Command, Event, Progress, Turn, Turned
from dida.protocols.wire.logs import ReadWorkLog
from dida.protocols.wire.messages import Error, Ok
from dida.protocols.wire.work_events import WorkEvent
from dida.worker.server.flow_events import FlowEvents
from dida.worker.server.work_feed import RECORDING_LINGER_SECONDS, WorkFeed


def event(kind, run="r", operator="busy", **details):
    return WorkEvent(0, kind, run, operator, **details)


def test_a_flood_is_counted_and_hides_neither_other_operators_nor_new_failures():
    floods = Floods()
    events = [event(kind, f"r{number}") for number in range(1000) for kind in ("started", "succeeded")]
    assert [each for each in events if floods.admit(each, 0)] == events[:BURST_LINES]
    assert floods.admit(event("started", "other", "calm"), 0)
    failure = event("failed", text="raised KeyError: 1", logged_traceback="trace")
    assert floods.admit(failure, 0).traceback == "trace"
    assert floods.admit(failure, 0) is None
    assert floods.summarize(2) == ["busy is too busy to show in full: 900 started, 900 succeeded, 1 failed"]
    assert (floods.summarize(4), floods.due) == ([], None)
    assert floods.admit(failure, 4) == failure


def test_a_worker_records_a_bounded_log_and_only_while_it_is_followed():
    clock, pages = Clock(), []
    clock.callFromThread = lambda call: clock.callLater(0, call)
    feed = WorkFeed(clock, "w1")

    def read(*place):
        return feed.read(ReadWorkLog(*place)).addCallback(lambda reply: pages.append(reply.object))

    read()
    recording = pages.pop()["recording"]
    read(recording, 0)
    assert feed.is_followed and not pages
    for number in range(2000):
        feed.add(event("output", str(number), text="x" * 4000))
    clock.advance(0)
    (page,) = pages
    assert page["more"] and int(page["events"][0].run) == page["missing"] > 0
    read(recording, 2000).addErrback(lambda failure: None).cancel()
    clock.advance(RECORDING_LINGER_SECONDS)
    assert not feed.is_followed and not clock.getDelayedCalls()


@pytest.mark.parametrize(
    ("reached", "result", "expected"),
    [
        (0, None, ["started", "failed"]),
        (1, Ok(("failed", "why")), ["failed"]),
        (1, Error("timed-out", (), {"phase": "parked"}), []),
    ],
)
def test_a_replayed_flow_does_not_start_again_and_ends_only_if_the_leader_agrees(reached, result, expected):
    events = []
    flows = FlowEvents(events.append)
    flows.ask_leader = lambda request, take: take(result)
    turn = Turn("r", "flow", events=(Event("start", 0),), progress=Progress((reached, 0)))
    flows.log_start(turn)
    flows.log_end(turn, Turned([Command("raise", value="why")]))
    assert [each.event for each in events] == expected


def test_a_wait_without_a_limit_survives_the_timeout_of_a_diverged_history():
    replay = Replay("r", __file__, lambda replay, start: replay.signal(Command("wait", "go"), None, "signal"))
    end = replay.turn([Event("start", 0), Event("timeout", 1, 0)]).commands[-1]
    assert end.error == ("TimeoutError", "no signal go")
