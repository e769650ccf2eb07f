"""Corners of the rules by which a side gives way, and saves what it gives up."""

from dida.protocols.replication.views import Counts, Join, Load
from dida.storage.replication.base.outputs import Discarded, LogMessage
from dida.storage.replication.base.streams import commit_stream
from dida.storage.replication.state.snapshot import parts_of
from dida.storage.replication.views import sides
from tests.support.lone_replica import in_view, member, started, view_of, write_of


def outputs(replica, kind):
    return [each for each in replica.context.out if isinstance(each, kind)]


def test_more_doubtful_commits_do_not_win_against_one_certain_update():
    """Otherwise each side would stand against the other, and neither would ever give way."""
    stream = commit_stream("1:1")
    doubtful, certain = Counts({stream: 2}, certain={stream: 0}), Counts({"2:1": 1})
    assert sides.prevails(certain, doubtful)
    assert not sides.has_more(doubtful, certain)
    assert sides.has_more(Counts({stream: 2}), certain)


def test_a_node_without_a_disk_saves_even_a_write_that_no_other_member_had():
    """It has no orphans file, so only a backup can keep that write."""
    replica = in_view(1, view_of("12", disks=False))
    replica.state.accept([write_of("1:1")], 0.0)
    replica.membership._start_over("a joiner prevails", 0, 0.0, keep_state=True)
    replica.tick(0.0)

    giver = in_view(3, view_of("3", era=9))
    parts = list(parts_of(giver.state, 0.0))
    stamp = giver.context.stamp() | {"lineage": replica.context.lineage}
    for number, part in enumerate(parts):
        replica.joining.on_load(Load(**stamp, copy=1, part=number, last=part is parts[-1], state=part), (), 0.0)
    assert [each.state.store.newest("written").value for each in outputs(replica, Discarded)] == ["value"]


def test_a_forced_takeover_names_the_absent_members_of_the_side_that_gives_way():
    replica = started(member(2, 2), 3, view_of("2"))
    replica.state.accept([write_of("2:1")], 0.0)
    loser, view = member(1, 2), view_of("13", era=9)
    request = Join(cluster="dida", sender="1:2", member=loser, recovered=view, complete=True, counts=Counts({}))
    replica.joining.on_join(request, 31.0)
    assert replica.membership.first_view.members(0.0, False, 31.0) == (replica.context.me,)
    assert any("forced start without s3" in each.text for each in outputs(replica, LogMessage))
