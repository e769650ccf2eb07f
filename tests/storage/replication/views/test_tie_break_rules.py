"""Rules for older releases and for nodes without disks, which the tie-break model does not have."""

import pytest
from msgspec.structs import replace

from dida.storage.replication.views.joining import Joining
from tests.models.support import Model
from tests.storage.replication.state.support import Disks


def test_a_node_that_does_not_report_its_last_view_gets_no_vote_as_a_witness(monkeypatch):
    """An older release reports none, and may have entered a later view."""
    request = Joining.request

    def older_on_three(self):
        return replace(request(self), last_view=None) if self.context.me.replica == 3 else request(self)

    cluster = Model()
    monkeypatch.setattr(Joining, "request", older_on_three)
    cluster.step("restart 3")
    cluster.connect("13")
    cluster.run(cluster.now + 4.0)
    assert not cluster.serving()
    monkeypatch.undo()
    assert cluster.run(cluster.now + 2.0, cluster.serving)


@pytest.fixture
def stalled():
    """A group without disks, of which only the first node still has the record. The others have restarted."""
    group = Disks(serves=False, majority=True, start_deadline=1.0)
    group.cluster.disks = False
    one, *others = group.nodes
    group.start(*group.nodes)
    assert group.serve(*group.nodes)
    group.write(one, "key")
    group.crash(*others)
    group.run(1.0)  # its lease ends, so it gives them no snapshot
    group.start(*others)
    group.run(5.0)
    return group


def test_a_stalled_node_without_a_disk_keeps_its_records(stalled):
    one = stalled.nodes[0]
    assert stalled.value(one, "key") == "value"
    assert one.replica.joining.is_stalled


def test_empty_nodes_begin_no_group_beside_a_stalled_view(stalled):
    assert list(stalled.cluster.views) == [stalled.nodes[0].replica.context.view_name]
