"""The status asks the nodes together, so silent ones cost two timeouts, however many they are."""

import asyncio
from threading import Barrier

import pytest
from twisted.internet.defer import Deferred

from dida.base.addresses import Address
from dida.client import aio, sync
from dida.client.effects import Ask
from dida.client.system_client import connect_system
from dida.protocols.security.client import Access
from dida.protocols.wire.messages import Ok, Status
from tests.support.linked_nodes import Host, LinkedNodes, address_of

ASKS = [Ask(Address("node", port), Status(), 1.0) for port in (1, 2, 3)]


def ask_all():
    replies = [(yield Ask(ASKS[0].address, Status(), 1.0, ahead=tuple(ASKS[1:])))]
    for ask in ASKS[1:]:
        replies.append((yield ask))  # noqa: PERF401 - a comprehension cannot yield
    return [reply.words[0] for reply in replies]


def test_the_blocking_client_has_all_requests_under_way_at_once():
    barrier = Barrier(len(ASKS), timeout=30)

    class Driver(sync.Driver):
        async def ask(self, step):
            barrier.wait()
            return Ok((str(step.address.port),))

    assert Driver((), Access())(ask_all()) == ["1", "2", "3"]


def test_the_asyncio_client_has_all_requests_under_way_at_once():
    barrier = asyncio.Barrier(len(ASKS))

    class Driver(aio._Driver):
        async def ask(self, step):
            await asyncio.wait_for(barrier.wait(), 30)
            return Ok((str(step.address.port),))

    assert asyncio.run(Driver((), Access()).result(ask_all())) == ["1", "2", "3"]


def test_several_silent_nodes_take_no_longer_than_one(monkeypatch, tmp_path):
    network = LinkedNodes(monkeypatch, tmp_path)

    async def seconds_for_status(silent):
        d = await connect_system(Host(network, "client"), str(address_of("sc1")))
        await d.status()
        for id in silent:
            network.cut("client", id)
        began = network.seconds()
        assert {node["id"] for node in await d.status() if node["state"] == "silent"} == set(silent)
        network.faults.clear()
        return network.seconds() - began

    one, many = (
        network.result(Deferred.fromCoroutine(seconds_for_status(ids))) for ids in (["s3"], ["s2", "s3", "sc2", "w2"])
    )
    assert many == pytest.approx(one, abs=0.5)
