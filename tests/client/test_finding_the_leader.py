"""Whom a client asks while links are broken, on real nodes in memory and in virtual time."""

from contextlib import suppress

import pytest
from msgspec.structs import replace
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from dida.base.addresses import Address
from dida.client.effects import Pause
from dida.client.requests.conversation import Conversation
from dida.client.scheduler_client import SchedulerClient
from dida.client.system_client import Connections, connect_system
from dida.errors import UNAVAILABLE
from dida.protocols.wire.durable import LEADERLESS
from dida.protocols.wire.messages import Error, Ok, Status
from dida.protocols.wire.runs import Run
from tests.support.linked_nodes import Host, LinkedNodes, address_of

NODES = ("s1", "s2", "s3", "sc2", "w1", "w2")


@pytest.fixture
def network(monkeypatch, tmp_path):
    (tmp_path / "task.py").write_text("import dida\n\n@dida.task\ndef task(text: str) -> None: ...\n")
    return LinkedNodes(monkeypatch, tmp_path)


def wait_for(network, awaitable):
    async def awaited():
        return await awaitable

    return network.result(Deferred.fromCoroutine(awaited()))


def connect(network, *ids):
    return wait_for(network, connect_system(Host(network, "client"), *(str(address_of(id)) for id in ids)))


def seconds_to_send(network, d):
    async def send():
        began = network.seconds()
        await d.options(delay=1000).submit("task", "in")
        return network.seconds() - began

    return wait_for(network, send())


def isolate_the_leader(network):
    for id in NODES:
        network.cut("sc1", id)
    network.run(20)


@pytest.mark.parametrize("ids", [("sc1",), ("sc1", "sc2"), ("s1",)])
def test_a_sender_leaves_a_scheduler_that_has_lost_the_storage(network, ids):
    d = connect(network, *ids)
    seconds_to_send(network, d)
    isolate_the_leader(network)
    assert seconds_to_send(network, d) < 5
    assert seconds_to_send(network, d) < 0.5


def test_a_sender_leaves_it_although_it_is_avoiding_the_standby(network):
    d = connect(network, "sc1", "sc2")
    seconds_to_send(network, d)
    d._talk.nodes.choice.on_time_lost(address_of("sc2"), 6.0, d._talk._now())
    isolate_the_leader(network)
    assert seconds_to_send(network, d) < 5


def test_a_client_that_cannot_reach_the_leader_stays_with_the_standby_for_a_while(network):
    d = connect(network, "sc1", "sc2")
    seconds_to_send(network, d)
    network.cut("client", "sc1")
    assert seconds_to_send(network, d) > 1
    for _ in range(5):
        network.run(5)
        assert seconds_to_send(network, d) < 0.5

    network.faults.clear()
    network.run(120)
    seconds_to_send(network, d)
    assert d._talk.nodes.schedulers[0] == address_of("sc1")


def test_a_deletion_finds_the_new_leader_too(network):
    d = connect(network, "sc1", "sc2")
    seconds_to_send(network, d)
    isolate_the_leader(network)
    assert wait_for(network, d.delete_runs(tags={"batch": "1"})) == 0


def test_a_late_copy_of_a_call_changes_nothing(network, monkeypatch):
    d, sent = connect(network, "sc1"), []
    ask = Connections.ask
    monkeypatch.setattr(Connections, "ask", lambda driver, step: sent.append(step.request) or ask(driver, step))
    wait_for(network, d.set_queue("q"))
    wait_for(network, d.pause_queue("q"))
    pause = sent[-1]
    wait_for(network, d.resume_queue("q"))

    network.ask("sc2", pause)
    assert not any(queue["paused"] for queue in wait_for(network, d.queues()))


def test_a_client_whose_firewall_admits_only_the_leader_outlasts_a_stall(network):
    d = connect(network, "sc1", "sc2")
    seconds_to_send(network, d)
    network.cut("client", "sc2")
    links = [(scheduler, id) for scheduler in ("sc1", "sc2") for id in ("s1", "s2", "s3")]
    network.faults.update(dict.fromkeys(links, "refuse"))
    network.callLater(5, lambda: [network.faults.pop(link) for link in links if link[0] == "sc1"])
    network.run(1)
    assert seconds_to_send(network, d) < 10


def test_the_console_sends_a_run_to_the_standby_that_has_taken_over(network):
    order = [address_of("sc1"), address_of("sc2")]

    def avoid(address):
        order.sort(key=address.__eq__)

    client = SchedulerClient(Host(network, "client"), lambda: order[0], 60.0, avoid, lambda: True)
    isolate_the_leader(network)
    began = network.seconds()
    request = replace(client.request("in", ["task"]), delay=1000.0, durable=True)
    assert wait_for(network, client.start(request))
    assert network.seconds() - began < 5


@pytest.mark.parametrize(
    ("refusal", "status_of_other"),
    [
        ({}, {"leader": "http://sc1:1"}),
        ({LEADERLESS: True}, {"leader": "http://sc1:1"}),
        ({}, {}),
    ],
    ids=["a full backlog", "a slow start", "no election"],
)
def test_a_sender_stays_with_a_scheduler_unless_another_knows_better(refusal, status_of_other):
    first, other, clock = Address("sc1", 1), Address("sc2", 1), Clock()
    talk = Conversation([str(first)], "session", clock.seconds)
    talk.nodes.schedulers = [first, other]
    call, asked = talk.start(Run("in", ("task",), id="session:1")), set()

    with suppress(StopIteration):
        step = next(call)
        while True:
            if isinstance(step, Pause):
                step = call.send(clock.advance(step.seconds))
            elif isinstance(step.request, Status):
                step = call.send(Ok((), status_of_other))
            else:
                asked.add(step.address)
                step = call.send(Error(UNAVAILABLE, ("not now",), refusal) if clock.seconds() < 8 else Ok(("r1",)))
    assert asked == {first} and clock.seconds() >= 8
