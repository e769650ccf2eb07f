"""A worker that answers small pings, but that the leader has given up, is reported as behind a broken link."""

import pytest

from tests.support.linked_nodes import FaultyEndpoint, LinkedNodes


@pytest.fixture
def network(monkeypatch, tmp_path):
    """On a link with `mtu`, a connection hangs from its first large message on."""
    intercept = FaultyEndpoint._intercept

    def with_mtu(endpoint, protocol):
        receive, is_stuck = protocol.dataReceived, False

        def on_data(data):
            nonlocal is_stuck
            is_stuck |= endpoint.link in getattr(endpoint.network, "mtu", ()) and len(data) > 40
            if not is_stuck:
                receive(data)

        protocol.dataReceived = on_data
        return intercept(endpoint, protocol)

    monkeypatch.setattr(FaultyEndpoint, "_intercept", with_mtu)
    return LinkedNodes(monkeypatch, tmp_path)


def test_it_is_a_note_while_another_worker_does_the_work(network):
    network.mtu = {("sc1", "w2")}
    network.run(40)
    health = network.health()
    assert "w2" not in network.nodes["sc1"].workers.there
    assert [note for note in health.notes if "sc1" in note and "w2" in note and "is broken" in note]


def test_it_degrades_the_status_once_no_worker_is_left(network):
    network.mtu = {(scheduler, worker) for scheduler in ("sc1", "sc2") for worker in ("w1", "w2")}
    network.run(40)
    assert any("is broken, and delays work" in reason for reason in network.health().reasons)


def test_a_worker_that_has_stopped_is_no_broken_link(network):
    network.stop("w2")
    network.run(40)
    assert not [note for note in network.health().notes if "broken" in note]
