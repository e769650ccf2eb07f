"""Broken links of schedulers and workers are named, and work goes around them."""

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.logger import formatEvent, globalLogPublisher

from dida.client.scheduler_client import SchedulerClient
from dida.protocols.wire.durable import ListQueues
from dida.protocols.wire.live import LEDGER_FORMAT
from dida.protocols.wire.messages import No, Ok, Ping
from dida.protocols.wire.reach import TryReach
from dida.protocols.wire.runs import Cancel, Run
from tests.support.linked_nodes import FaultyEndpoint, Host, LinkedNodes, address_of

pytestmark = pytest.mark.slow


@pytest.fixture
def system(monkeypatch, tmp_path, request):
    system = LinkedNodes(monkeypatch, tmp_path, getattr(request, "param", ()))
    yield system
    for id in list(system.nodes):
        system.stop(id)
    system.run(1)


@pytest.fixture
def logged():
    lines = set()

    def observe(event):
        if event.get("log_namespace") == "dida.links":
            lines.add(formatEvent(event).partition(":")[0])

    globalLogPublisher.addObserver(observe)
    yield lines
    globalLogPublisher.removeObserver(observe)


def link(one, other):
    return f"the link between {one} on host-{one} and {other} on host-{other}"


def delaying(system):
    return [text.partition(" is broken")[0] for text in system.health().reasons]


@pytest.mark.parametrize("fault", ["drop", "refuse"])
@pytest.mark.parametrize("ends", [("sc1", "sc2"), ("sc1", "w1"), ("sc2", "w1"), ("s1", "sc1"), ("s1", "w1")], ids=str)
def test_a_link_that_delays_nothing_is_a_note_until_it_is_repaired(system, logged, ends, fault):
    system.cut(*ends, fault)
    for key in "abcdefgh":
        system.nodes["w1"].storage_client.write(key, "1")
    for seconds in (20, 30):
        system.run(seconds)
        health = system.health()
        assert (health.reasons, health.notes) == ((), (f"{link(*ends)} is broken, but delays no work",))

    system.faults.clear()
    system.run(6)
    assert system.health().notes == ()
    assert logged == {f"{link(*ends)} is broken", f"{link(*ends)} works again"}


def test_the_monitor_names_the_link(system):
    system.cut("sc1", "w1", "refuse")
    events = []
    system.nodes["sc1"].recorder.audience.publish = events.append
    system.run(10)
    assert [event.text.partition(":")[0] for event in events] == [f"{link('sc1', 'w1')} is broken"]


def test_the_link_to_the_leader_degrades_while_it_turns_clients_away(system):
    system.cut("sc1", "sc2")
    system.run(20)
    assert system.ask("sc2", ListQueues()).object["leader"] == "host-sc1:1"
    assert delaying(system) == [link("sc1", "sc2")]
    system.run(11)
    assert delaying(system) == []


def test_a_link_between_workers_degrades_while_it_is_used(system):
    system.cut("w1", "w2")
    for _ in range(4):
        system.nodes["w1"]._pool.send("host-w2", 1, Ping(), 5, lambda came: None)
        system.run(5)
    assert delaying(system) == [link("w1", "w2")]
    system.run(11)
    assert delaying(system) == []


def test_a_worker_without_the_storage_degrades_while_it_needs_it(system):
    for id in ("s1", "s2", "s3"):
        system.cut(id, "w1", "refuse")
    system.run(15)
    assert delaying(system) == []
    system.result(system.nodes["w1"].storage_client.read("a").addErrback(lambda failure: None))
    assert sorted(delaying(system)) == [link(id, "w1") for id in ("s1", "s2", "s3")]


@pytest.mark.parametrize("id", ["w1", "sc1", "s1"])
def test_a_node_that_is_silent_to_all_and_then_stops_is_no_broken_link(system, logged, id):
    for seconds in (7, 25):
        for other in system.nodes:
            system.cut(id, other)
        system.run(seconds)
        system.faults.clear()
        system.run(5)
    system.stop(id)
    system.run(15)
    assert not logged


def test_a_link_is_no_longer_named_once_its_other_end_has_stopped(system):
    system.cut("sc1", "w1", "refuse")
    system.run(10)
    assert system.health().notes
    system.stop("w1")
    system.run(10)
    assert not system.health().notes


def test_a_worker_that_cannot_report_gets_no_steps_and_loses_those_that_it_has(system):
    workers = system.nodes["sc1"].workers
    system.faults["w1", "sc1"] = "drop"
    for seconds in (22, 40):
        system.run(seconds)
        assert (list(workers.reachable), list(workers.lost_at)) == (["w2"], ["w1"])
    system.faults.clear()
    system.run(7)
    assert workers.there == {"w1", "w2"}


@pytest.mark.parametrize(("isolated", "leader"), [(["sc1"], "sc2"), (["sc1", "sc2"], "sc1")])
def test_a_leader_without_workers_gives_way_only_to_a_standby_that_has_some(system, isolated, leader):
    for id in isolated:
        system.cut(id, "w1")
        system.cut(id, "w2")
    system.run(20)
    term = system.nodes[leader].election.state.leader.term
    system.run(25)
    assert system.nodes[leader].election.state.certain
    assert [system.nodes[id].election.state.leader.term for id in ("sc1", "sc2")] == [term, term]
    assert (link("sc1", "w1") in delaying(system)) == (leader == "sc1")


@pytest.mark.parametrize("system", [{("sc1", "sc2"): "refuse", ("sc2", "sc1"): "refuse"}], indirect=True)
def test_a_leader_learns_the_release_of_a_standby_that_it_has_never_reached(system):
    system.run(5)
    assert [format for format, _ in system.nodes["sc1"].election._formats.values()] == [LEDGER_FORMAT]


def test_every_node_is_a_witness(system):
    for id in ("s1", "sc2", "w2"):
        assert system.ask(id, TryReach("host-w1:1")) == Ok((), {"id": "w1", "role": "worker", "format": 0})
        assert system.ask(id, TryReach("host-w9:1")) == No()
        assert system.ask(id, TryReach("no address")).code == "bad-request"


@pytest.mark.parametrize("ends", [("w1", "sc1"), ("sc1", "w1"), ("sc2", "w1"), ("sc1", "s1"), ("w1", "s1")], ids=str)
def test_a_connected_link_is_not_broken_although_new_connections_are_slow(system, monkeypatch, ends):
    def connect(endpoint, factory, original=FaultyEndpoint.connect):
        if endpoint.link == ends:
            return deferLater(system, 5, original, endpoint, factory)
        return original(endpoint, factory)

    monkeypatch.setattr(FaultyEndpoint, "connect", connect)
    for connection in list(system.ports[address_of(ends[1])].connections):
        connection.transport.abortConnection()
    system.run(25)
    assert system.nodes["sc1"].workers.there == {"w1", "w2"}
    assert (system.health().reasons, system.health().notes) == ((), ())


@pytest.mark.parametrize("is_cut", [False, True])
def test_a_client_of_the_standby_changes_its_connection_only_for_a_referral(system, is_cut):
    system.stop("w1")
    system.stop("w2")
    if is_cut:
        system.cut("sc1", "sc2")
    system.run(12)
    run = system.ask("sc1", Run("x", ("A",), durable=True, delay=100)).words[0]

    client = SchedulerClient(Host(system, "c"), lambda: address_of("sc2"))
    result = Deferred.fromCoroutine(client.result(run, 25))
    system.run(1)
    Deferred.fromCoroutine(client.run("x", ["A"])).addErrback(lambda no_worker: None)
    system.run(13)
    system.result(Deferred.fromCoroutine(client.runs()))
    system.ask("sc1", Cancel(run))
    assert system.result(result).state == "failed"
    client.stop()
