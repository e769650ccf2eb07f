"""A runner keeps further flows only while its measured memory allows that."""

import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from twisted.internet.task import Clock

from dida.base import cgroups
from dida.functions.flows.sessions import MAX_RECENT_FLOWS
from dida.protocols.wire.flows import Turn, Turned
from dida.worker.runner import flow_memory
from dida.worker.runner.code.source import CodeSource
from dida.worker.runner.flow_memory import FlowMemory
from dida.worker.runner.messages import Launch
from dida.worker.runner.shared import SharedRunner

MIB = 2**20


@pytest.fixture
def resident(monkeypatch):
    measure = Mock(return_value=MIB)
    monkeypatch.setattr(flow_memory, "resident_memory", measure)
    monkeypatch.setattr(cgroups, "limits", list)
    return measure


@pytest.mark.parametrize(
    ("limit", "used", "has_room"),
    [(0, 255, True), (0, 256, False), (200, 99, True), (200, 100, False), (4000, 256, False), (0, 0, False)],
)
def test_memory_must_be_known_and_below_both_bounds(resident, limit, used, has_room):
    resident.return_value = used * MIB
    assert FlowMemory(Clock().seconds, limit * MIB).has_room() == has_room


@pytest.mark.parametrize(("container", "used", "has_room"), [(256, 60, False), (1024, 127, True), (1024, 128, False)])
def test_a_runner_leaves_most_of_a_small_container_free(resident, monkeypatch, container, used, has_room):
    monkeypatch.setattr(cgroups, "limits", lambda: [container * MIB])
    resident.return_value = used * MIB
    assert FlowMemory(Clock().seconds, 0).has_room() == has_room


@pytest.mark.parametrize("limits", [[], [2**63 - 4096]], ids=["no limit", "no limit in cgroup v1"])
@pytest.mark.parametrize(("used", "has_room"), [(127, True), (128, False)])
def test_a_runner_leaves_most_of_a_small_machine_free(resident, monkeypatch, limits, used, has_room):
    machine = {"SC_PHYS_PAGES": 1024, "SC_PAGE_SIZE": MIB}
    monkeypatch.setattr(os, "sysconf", lambda name, original=os.sysconf: machine.get(name) or original(name))
    monkeypatch.setattr(cgroups, "limits", lambda: limits)
    resident.return_value = used * MIB
    assert FlowMemory(Clock().seconds, 0).has_room() == has_room


@pytest.mark.parametrize(("used", "may_grow"), [(223, True), (224, False), (0, False)])
def test_growth_stops_before_the_room_runs_out(resident, used, may_grow):
    resident.return_value = used * MIB
    assert FlowMemory(Clock().seconds, 0).may_grow() == may_grow


def test_turns_in_quick_succession_share_a_measurement(resident):
    clock = Clock()
    memory = FlowMemory(clock.seconds, 0)
    assert memory.has_room()
    resident.return_value = 300 * MIB
    assert memory.has_room()
    clock.advance(flow_memory.INTERVAL_SECONDS)
    assert not memory.has_room()


def test_a_runner_that_grows_closes_further_flows_without_a_turn(resident, monkeypatch):
    from twisted.internet import reactor

    monkeypatch.setattr(flow_memory, "INTERVAL_SECONDS", 0.0)
    runner = SharedRunner(reactor, Mock(), Mock(), Launch(CodeSource("."), 30.0, 0.0, 0, max_memory=100 * MIB))
    closed = []

    async def bounded(replay, work, deadline):
        closed.append(work)

    monkeypatch.setattr(runner._turns, "_bounded", bounded)
    replays = [
        SimpleNamespace(closed=False, bytes=0, open_calls=1, close=number) for number in range(MAX_RECENT_FLOWS + 1)
    ]
    for number, replay in enumerate(replays):
        assert not resident.called
        runner._turns._sessions.keep(Turn(str(number), "main", "1.0", 0, ()), replay, Turned())
    runner.beat()
    assert closed == []

    resident.return_value = 50 * MIB
    runner.beat()
    assert closed == [0]
    runner.stop()
