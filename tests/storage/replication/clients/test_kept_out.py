"""What clients hear from a node that a broken link keeps out of the view."""

from random import Random

import pytest

from dida.protocols.wire.messages import Ok, Watch, Write
from dida.storage.replication.base.config import Config
from tools.sweeps.simulator.links import ONE_WAY, TWO_WAY
from tools.sweeps.simulator.network import Cluster, Network

WRITE = Write("key", "value", deadline=60)


@pytest.fixture
def cluster():
    made = Cluster(Random(1), 3, Config(), Network())
    for node in made.nodes.values():
        made.start(node)
    made.run(3)
    return made


def replies_to(request, cluster, node, seconds):
    replies = []
    cluster.on_reply = lambda token, reply, node: replies.append(reply)
    cluster.ask(node.url, request, "token")
    cluster.run(cluster.now + seconds)
    return replies


@pytest.mark.slow
@pytest.mark.parametrize("kind", TWO_WAY + ONE_WAY)
def test_a_node_that_is_kept_out_refuses_at_once_and_serves_after_the_repair(cluster, kind):
    _, s2, s3 = cluster.nodes.values()
    cluster.damage(kind, s2, s3)
    cluster.run(23)
    (reply,) = replies_to(WRITE, cluster, s3, 0.1)
    assert reply.code == "unavailable" and "broken link" in reply.words[0]

    cluster.links.heal()
    cluster.run(30)
    (reply,) = replies_to(WRITE, cluster, s3, 0.1)
    assert isinstance(reply, Ok)


def test_a_request_waits_at_a_node_that_was_merely_down(cluster):
    *_, s3 = cluster.nodes.values()
    cluster.crash(s3)
    cluster.run(23)
    cluster.start(s3)
    while not s3.replica.context.kept_out_from:
        assert s3.replica.context.view is None
        cluster.run(cluster.now + 0.0005)
    (reply,) = replies_to(WRITE, cluster, s3, 5)
    assert isinstance(reply, Ok)


@pytest.mark.parametrize("waiting", [WRITE, Watch("", deadline=60)], ids=["write", "watch"])
def test_what_arrives_just_after_the_removal_is_refused_within_a_second(cluster, waiting):
    """A client that went on watching this node would never learn the view of the others."""
    _, s2, s3 = cluster.nodes.values()
    cluster.damage("drop", s2, s3)
    while s3.replica.context.view is not None:
        assert cluster.now < 23
        cluster.run(cluster.now + 0.0005)
    (reply,) = replies_to(waiting, cluster, s3, 1)
    assert reply.code == "unavailable"


def test_clients_are_told_of_a_node_that_is_kept_out_for_as_long_as_it_runs(cluster):
    """If only its own connections fail, no other node's status has the link."""
    s1, s2, s3 = cluster.nodes.values()
    cluster.damage("drop>", s3, s1)
    cluster.run(23)
    assert s3.replica.context.view is None
    assert [each.id for each in s2.replica.directory.pool()] == ["s1", "s2", "s3"]

    cluster.crash(s3)
    cluster.run(30)
    assert [each.id for each in s2.replica.directory.pool()] == ["s1", "s2"]


def test_a_node_that_is_taken_in_forgets_who_kept_it_out(cluster):
    """After its next removal, it would otherwise refuse requests for a link that has long been repaired."""
    _, s2, s3 = cluster.nodes.values()
    cluster.crash(s3)
    cluster.pause(s2)  # so that no reply takes it back
    cluster.run(10)
    cluster.start(s3)
    context = s3.replica.context
    context.kept_out_from[s2.url] = cluster.time(s3)
    assert cluster.run(11, lambda: context.view is not None)
    assert not context.kept_out_from
