"""Which flows a process keeps between their turns."""

from random import Random

import pytest

import dida
from dida.functions.definition import definition_of
from dida.functions.flows import sessions as limits
from dida.functions.flows.sessions import Sessions
from dida.protocols.wire.flows import SEMANTICS, Event, Turn


@dida.flow
async def waiting(flow: dida.Flow, how: str) -> None:
    if how == "call":
        while True:
            await flow.call("step", "")
    elif how == "race":
        await flow.first(flow.call("step", ""), flow.sleep(1))
    await flow.sleep(60)


class Process:
    """It always keeps two flows."""

    def __init__(self, has_room=True):
        self.has_room, self.now, self.begun = has_room, 0.0, []
        self.may_grow = True
        self.sessions = Sessions(2, lambda: self.has_room, lambda: self.now, lambda: self.may_grow)

    def start(self, runs, how="call"):
        for run in runs:
            turn = Turn(run, "waiting", "1.0", 0, (Event("start", 0.0, semantics=SEMANTICS),))
            replay = definition_of(waiting).replay(run, how)
            self.begun.append(replay)
            self.sessions.keep(turn, replay, replay.take(turn))

    def go_on(self, run, number, event):
        turn = Turn(run, "waiting", "1.0", number, (event,))
        assert self.sessions.expects(turn)
        replay = self.sessions.take(turn)
        self.sessions.keep(turn, replay, replay.take(turn))

    @property
    def kept(self):
        return "".join(run for run in "abcdefgh" if run in self.sessions)

    def close(self):
        """Every flow must be handed over to be closed, exactly once."""
        self.sessions.evict(0)
        assert sorted(map(id, self.sessions.evicted)) == sorted(map(id, self.begun))
        for replay in self.begun:
            replay.close()


@pytest.fixture
def process():
    made = Process()
    yield made
    made.close()


def test_the_flows_of_a_large_batch_take_turns_without_replays(process):
    process.start("abcde")
    for call in range(3):
        for run in "abcde":
            process.go_on(run, call + 1, Event("result", 0.0, call))
    assert not process.sessions.evicted


@pytest.mark.parametrize(
    ("how", "has_room", "kept"),
    [("call", True, "abcd"), ("race", True, "abcd"), ("sleep", True, "cd"), ("call", False, "cd")],
)
def test_a_further_flow_needs_an_open_call_and_room(process, how, has_room, kept):
    process.has_room = has_room
    process.start("abcd", how)
    assert process.kept == kept


@pytest.mark.parametrize("event", [Event("result", 0.0, 0), Event("timeout", 1.0, 1)])
def test_a_call_that_has_ended_or_was_dropped_does_not_count(process, event):
    process.start("a", "race")
    process.go_on("a", 1, event)
    process.start("bc")
    assert process.kept == "bc"


def test_further_flows_go_gradually_when_memory_is_short(process):
    process.start("abcde")
    process.has_room = False
    process.sessions.trim(2)
    assert process.kept == "cde"
    process.start("f")
    assert process.kept == "ef"


def test_the_flows_that_fit_stay_once_the_cache_may_not_grow(process):
    process.start("abcd")
    process.may_grow = False
    process.start("efgh")
    assert process.kept == "abgh"


def test_a_full_cache_gives_a_freed_place_to_another_flow(process):
    process.start("abcd")
    process.may_grow = False
    process.sessions.take(Turn("a", "waiting", "another session", 1, ()))
    process.start("ef")
    assert process.kept == "bcef"


def test_the_newest_further_flow_goes_for_the_size_of_events(process, monkeypatch):
    monkeypatch.setattr(limits, "MAX_CACHED_BYTES", 800)
    process.start("abcdefgh")
    assert process.kept == "abgh"


def test_a_further_flow_whose_turn_never_comes_expires(process):
    process.start("abc")
    process.now = limits.EXTRA_FLOW_TTL_SECONDS - 1
    process.start("d")
    process.now += 1
    process.sessions.trim(10)
    assert process.kept == "bcd"


def test_a_further_flow_takes_no_turn_of_another_session(process):
    process.start("abc")
    assert process.sessions.take(Turn("a", "waiting", "2.0", 1, ())) is None
    assert process.kept == "bc"


def test_further_flows_are_the_first_to_go_for_the_size_of_events(process, monkeypatch):
    monkeypatch.setattr(limits, "MAX_CACHED_BYTES", 600)
    process.start("abc")
    process.start("de", "sleep")
    assert process.kept == "cde"


@pytest.mark.parametrize("max_bytes", [200, 600, 10_000])
def test_further_flows_never_displace_recent_ones(process, monkeypatch, max_bytes):
    monkeypatch.setattr(limits, "MAX_CACHED_BYTES", max_bytes)
    random, without_room = Random(1), Process(has_room=False)
    for _ in range(200):
        run, how = random.choice("abcdefgh"), random.choice(["call", "sleep"])
        process.has_room = random.random() < 0.9
        process.start(run, how)
        without_room.start(run, how)
        assert set(without_room.kept) <= set(process.kept)
    without_room.close()
