"""By when the nodes must serve beside a broken link, if some of them are still stopping."""

from math import inf
from unittest.mock import MagicMock, Mock

import pytest

from tools.sweeps.simulator.faults import DRAIN_TIMEOUT
from tools.sweeps.simulator.lasting import MAX_PING_TIMEOUTS, LastingLinks
from tools.sweeps.simulator.probes import ROUND

ALLOWED_SECONDS = 10.0


def findings(stopping, restarted_at, served_from, isolated=""):
    """Check three nodes, `a` to `c`, of which any two are a quorum."""
    cluster = MagicMock(now=0.0, nodes={name: Mock(url=name) for name in "abc"})
    cluster.config = Mock(start_deadline=0.0, ping_timeout=ALLOWED_SECONDS / MAX_PING_TIMEOUTS)
    cluster.links.are_connected = lambda urls: isolated not in list(urls)
    links = LastingLinks(MagicMock(cluster=cluster), Mock(can_serve=lambda group: len(group) > 1), Mock())

    def run(until):
        cluster.now = until
        for name, node in cluster.nodes.items():
            node.replica.context.leaves = name in stopping and until < restarted_at

    def probe():
        is_served = cluster.now >= served_from
        run(cluster.now + ROUND)
        return is_served

    cluster.run, links.probes.round = run, probe
    links._take_members_away = Mock()
    return links.check_progress()


@pytest.mark.parametrize(("stopping", "isolated"), [("abc", ""), ("ab", "c")])
def test_the_time_limit_begins_when_a_quorum_has_a_node_that_is_not_stopping(stopping, isolated):
    assert not findings(stopping, 30.0, 30.0 + ALLOWED_SECONDS - ROUND, isolated)
    assert findings(stopping, 30.0, 30.0 + ALLOWED_SECONDS + ROUND, isolated)


@pytest.mark.parametrize("stopping", ["", "a", "ab"])
def test_stopping_nodes_are_no_excuse_for_a_running_one_that_reaches_them(stopping):
    assert not findings(stopping, 30.0, ALLOWED_SECONDS - ROUND)
    assert findings(stopping, 30.0, ALLOWED_SECONDS + ROUND)


def test_nodes_that_never_finish_stopping_are_a_finding():
    assert findings("abc", inf, DRAIN_TIMEOUT + ALLOWED_SECONDS + 2 * ROUND)
