"""What `cut` does to a node's connections, and when it ends."""

import pytest

from dida.base.addresses import Address, NodeAddress
from dida.http import relay
from dida.machine.pcs.node import RELAYED
from dida.protocols.line_client import ReconnectingClient
from dida.protocols.partitions import barrier
from dida.protocols.wire.cuts import CUT_LIFETIME_SECONDS
from dida.protocols.wire.messages import Write
from tests.support.monitored import Group


@pytest.fixture
def group(monkeypatch):
    return Group(monkeypatch, 2)


def cut(group, id="s1", other="s2"):
    console = group.connect(id)
    assert console.ask(f"cut {other}={group.address(other)}")[0].startswith("ok")
    return console


def is_cut(group):
    return "a console has cut s1 from s2" in group.ask("s1", "status")


def test_a_held_message_is_shown_as_such_and_arrives_after_the_heal(group):
    sender, receiver = group.monitor("s1", "gossip"), group.monitor("s2", "gossip")
    console = cut(group)
    group.ask("s1", "write a 1")
    assert [line[:22] for line in sender.take()] == ["s1 -x s2  gossip a = 1"]
    assert receiver.take() == []
    console.ask("cut")
    assert receiver.take()[0].startswith("s1 -> s2  gossip a = 1")


def test_a_reply_to_a_node_that_is_cut_is_not_shown_as_delivered(group):
    monitor = group.monitor("s1", "gossip")
    cut(group)
    group.ask("s2", "write a 1")
    assert "s1 -x s2  ok" in monitor.take()


def test_a_held_refusal_of_a_heartbeat_names_that_request(group):
    """Heartbeats are not shown, so a bare error would look like the reply to a later request."""
    monitor, consoles = group.monitor("s1", "views"), [cut(group), cut(group, "s2", "s1")]
    group.network.run(4)
    consoles[1].ask("cut")
    group.network.run(2)
    held = [line for line in monitor.take() if line.startswith("s1 -x s2")]
    assert "s1 -x s2  refused heartbeat: error other-view" in held


def test_a_closed_port_behind_a_cut_proves_no_death(group):
    monitor = group.monitor("s1", "views")
    cut(group)
    group.kill("s2")
    group.network.run(10)
    lines = "\n".join(monitor.take())
    assert "without s2" in lines
    assert "refuses" not in lines


def test_a_connection_that_holds_too_much_breaks_and_nothing_is_lost(group, monkeypatch):
    monkeypatch.setattr(barrier, "MAX_HELD_BYTES", 500)
    monitor = group.monitor("s1", "gossip")
    console = cut(group)
    group.ask("s1", f"write a {'x' * 600}")
    assert "the connection broke" in "\n".join(monitor.take())
    console.ask("cut")
    group.network.run(2)
    assert group.ask("s2", "read a").startswith("ok xxx")


def test_each_cut_ends_with_its_own_connection(group):
    first, second = cut(group), cut(group)
    first.transport.loseConnection()
    assert is_cut(group)
    second.transport.loseConnection()
    assert not is_cut(group)


def test_it_ends_without_renewal_and_takes_no_late_one(group):
    console = cut(group)
    group.network.run(CUT_LIFETIME_SECONDS - 3)
    console.ask("cut s2=a:5002")
    group.network.run(CUT_LIFETIME_SECONDS - 3)
    assert is_cut(group)
    group.network.run(4)
    assert not is_cut(group)
    assert not console.is_open


def test_a_pause_of_the_node_does_not_end_it(group):
    cut(group)
    group.network.advance(2 * CUT_LIFETIME_SECONDS)
    assert is_cut(group)


@pytest.mark.parametrize("words", ["a:5002", "s2=a:5002 s3=nowhere", "s2=a:5002 s1=a:5001"])
def test_a_bad_request_cuts_nothing(group, words):
    assert group.ask("s1", f"cut {words}").startswith("error bad-request")
    assert not is_cut(group)


def test_no_gateway_or_pcs_relays_it():
    assert "cut" not in {*relay.VERBS, *RELAYED}


def test_it_covers_every_name_of_this_machine():
    blocked = barrier.Barrier()
    blocked.block([NodeAddress.parse("s2=localhost:5002")])
    assert blocked.blocks(Address("127.0.0.1", 5002))
    assert not blocked.blocks(Address("127.0.0.1", 5003))


def test_the_cuts_of_two_consoles_add_up(group):
    cut(group)
    group.ask("s1", "cut s3=a:5003")
    assert "a console has cut s1 from s2, s3" in group.ask("s1", "status")


def link_to_s2(group):
    """Return a link that has begun to connect, and its own barrier."""
    blocked = barrier.Barrier()
    link = ReconnectingClient(group.network, "a", 5002, barrier=blocked)
    link.start()
    return link, blocked


def test_a_connection_that_was_begun_before_the_cut_is_held(group):
    link, blocked = link_to_s2(group)
    assert link.client is None
    blocked.block([NodeAddress.parse("s2=a:5002")])
    link.ask(Write("a", "1"), 5)
    group.network.run(0.25)
    assert group.ask("s2", "read a").startswith("error no-such-record")


def test_a_renewal_keeps_what_is_held_in_order(group):
    link, blocked = link_to_s2(group)
    group.network.run(0.25)
    for value in ("first", "second"):
        blocked.block([NodeAddress.parse("s2=a:5002")])
        link.ask(Write("a", value), 5)
        group.network.run(0.25)
    blocked.block([])
    group.network.run(0.25)
    assert group.ask("s2", "read a").startswith("ok second 2.2")


def test_a_barrier_keeps_no_connection_that_has_ended(group):
    link, blocked = link_to_s2(group)
    group.network.run(0.25)
    assert blocked.connections
    group.network.result(link.stop())
    assert not blocked.connections
