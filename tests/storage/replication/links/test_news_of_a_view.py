"""Under `available`, a node outside the view begins its own only when the news of that view has ended."""

from random import Random

import pytest
from msgspec.structs import replace

from dida.protocols.replication.pings import Heartbeat
from dida.storage.replication.base.config import Config
from tools.sweeps.simulator.network import Cluster, Network


@pytest.fixture
def nodes():
    """Three nodes that have just started, and have no view."""
    cluster = Cluster(Random(1), 3, Config(), Network())
    for node in cluster.nodes.values():
        cluster.start(node)
    return list(cluster.nodes.values())


def test_a_probe_from_an_unreached_view_is_news_of_it(nodes):
    s1, _, s3 = nodes
    s3.replica.detection.reach.unreached.add(s1.url)
    s3.replica.joining.hear(Heartbeat(view="2@1:1", sender=s1.incarnation, url=s1.url), 100.0)
    assert s3.replica.joining.view_met == 100.0


def test_news_gets_no_fresher_by_its_time_on_the_way(nodes):
    """Two outsiders would otherwise go on telling each other of a view that has ended."""
    _, sender, receiver = (node.replica.joining for node in nodes)
    met, sent = 100.0, 101.0
    arrived = sent + Config().call_timeout / 2
    receiver.on_join(replace(sender.request(), view_age=sent - met), arrived)
    assert met - Config().call_timeout <= receiver.view_met <= met
