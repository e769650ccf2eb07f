"""Rules for older releases, for daemons and for nodes without disks, which the tie-break model does not have."""

import pytest
from msgspec.structs import replace

from dida.protocols.replication.views import Install
from dida.storage.replication.base.outputs import Persist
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


@pytest.mark.parametrize("sync", ["always", "lazy"])
def test_daemons_resume_although_each_half_has_entered_another_successor_of_their_view(sync):
    """Either successor needs three of the four, and none of them can enter the other half's."""
    group = Disks(4, majority=True)
    one, two, three, four = group.nodes
    group.write(one, "key")
    context = one.replica.context
    stamp, old, base = context.stamp(), context.view, dict(one.replica.state.log.have)
    members = tuple(replace(each, lazy=sync == "lazy") for each in old.members)
    earlier = replace(old, number=2, members=members, previous=old.name, before=(tuple(m.vote for m in members),))
    later = replace(earlier, number=3, leader="2:1", members=members[1:])
    group.crash(*group.nodes)
    for node, view in ((one, earlier), (two, later), (three, later), (four, earlier)):
        group.start(node)
        outputs = node.replica.on_peer("leader", Install(**stamp, installs=view, base=base), group.cluster.time(node))
        node.write(entry for output in outputs if isinstance(output, Persist) for entry in output.entries)
        assert node.replica.context.recovered_view == view.name
        group.crash(node)

    group.start(*group.nodes)
    assert group.serve(*group.nodes, within=10.0)
    assert [group.value(node, "key") for node in group.nodes] == ["value"] * 4
