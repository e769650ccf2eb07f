"""Who begins a view when no node is in one, and when."""

import pytest
from msgspec.structs import replace

from dida.protocols.replication.views import Load
from tests.models.support import Model
from tests.storage.replication.views.support import asks, chosen
from tests.support.lone_replica import member, started, view_of


def give_snapshot(replica):
    load = Load(sender="2:1", view="5@2:1", copy=1, part=0, last=True, state={})
    replica.joining.on_load(load, (), 0.0)
    assert replica.joining.loaded == "5@2:1"


def test_the_lowest_node_begins_a_new_group_as_soon_as_all_are_present():
    assert chosen(started(member(1, 2)), 0.0, asks(3), asks(2)) == "123"
    assert chosen(started(member(2, 2)), 0.0, asks(3), asks(1)) == ""


def test_nobody_begins_for_two_timeouts_after_hearing_of_a_view():
    replica = started(member(1, 2))
    replica.joining.view_met = 10.0
    assert chosen(replica, 13.9, asks(2), asks(3)) == ""
    assert chosen(replica, 14.1, asks(2), asks(3)) == "123"


def test_the_start_deadline_counts_from_the_last_news_of_a_view():
    replica = started(member(1, 2, disk=False))
    replica.joining.view_met = 10.0
    assert [chosen(replica, now) for now in (39.9, 40.0)] == ["", "1"]


def test_a_node_that_was_removed_waits_for_the_deadline_although_all_are_present():
    replica = started(member(1, 2, disk=False), count=2)
    assert [chosen(replica, now, asks(2, disk=False), fenced=True) for now in (29.9, 30.0)] == ["", "12"]


def test_an_empty_disk_begins_without_the_others_only_if_it_is_told_to():
    assert chosen(started(member(1, 2)), 1000.0, asks(2)) == ""
    assert [chosen(started(member(1, 2), begin=True), now, asks(2)) for now in (29.9, 30.0)] == ["", "12"]


def test_a_node_that_is_not_named_is_a_founder_only_after_the_deadline():
    replica = started(member(1, 2, disk=False), count=2)
    assert [chosen(replica, now, asks(2, disk=False), asks(7, disk=False)) for now in (0.0, 30.0)] == ["12", "127"]


@pytest.mark.parametrize("state", [{"recovered": view_of("3")}, {"has_unloaded_state": True}])
def test_no_empty_group_begins_beside_a_node_that_has_records(state):
    replica = started(member(1, 2), begin=True)
    assert chosen(replica, 1000.0, asks(2), asks(3, **state)) == ""
    assert replica.membership.awaited == ("s3",)


@pytest.mark.parametrize(("disk", "deadline"), [(False, 30.0), (True, 600.0)])
def test_a_node_with_only_a_snapshot_waits_for_its_giver_and_then_begins_alone(disk, deadline):
    """The others lack that state, so they must join it."""
    replica = started(member(1, 2, disk), count=2)
    give_snapshot(replica)
    assert [chosen(replica, now, asks(2, disk=disk)) for now in (deadline - 0.1, deadline)] == ["", "1"]


def test_a_new_majority_counts_this_node_and_the_named_ones():
    replica = started(member(1, 2, disk=False), majority=True)
    assert chosen(replica, 30.0, asks(7, disk=False), asks(8, disk=False)) == ""
    assert chosen(replica, 40.0, asks(2, disk=False)) == "12"


@pytest.mark.parametrize("majority", [False, True])
def test_all_members_of_the_last_view_go_on_at_once_and_in_its_era(majority):
    view = view_of("123", era=7)
    replica = started(member(1, 2), recovered=view, majority=majority)
    assert chosen(replica, 0.0, asks(2, view), asks(3, view)) == "123"
    assert replica.membership.first_view.era == 7
    assert replica.membership.first_view.returning() == {"1:2", "2:2", "3:2"}
    assert chosen(started(member(2, 2), recovered=view, majority=majority), 0.0, asks(1, view), asks(3, view)) == ""


def test_the_members_of_the_last_view_look_for_other_named_nodes_first():
    view = view_of("12")
    replica = started(member(1, 2), recovered=view)
    assert [chosen(replica, now, asks(2, view)) for now in (0.9, 1.0)] == ["", "12"]


@pytest.mark.parametrize(("era", "day", "new_era"), [(0, 1000.0, 1031), (5000, 1000.0, 5001)])
def test_a_forced_start_outranks_both_its_own_era_and_those_of_earlier_days(era, day, new_era):
    replica = started(member(1, 2), recovered=view_of("123", era=era), day=day)
    assert [chosen(replica, now) for now in (29.9, 30.0)] == ["", "1"]
    assert replica.membership.first_view.era == new_era


def test_a_forced_start_waits_out_the_leases_however_short_the_start_deadline_is():
    replica = started(member(1, 2), recovered=view_of("123"), start_deadline=0.0)
    assert [chosen(replica, now) for now in (1.9, 2.0)] == ["", "1"]


def test_the_newest_view_that_anyone_has_noted_is_waited_for():
    view = view_of("123")
    replica = started(member(1, 2), recovered=view)
    requests = asks(2, view, noted=view_of("3", 6)), asks(4, noted=view_of("4", 2))
    assert [chosen(replica, now, *requests) for now in (599.9, 600.0)] == ["", "12"]


def test_a_noted_view_is_not_waited_for_once_its_member_is_back_without_it():
    """s3 crashed before it had stored that view."""
    view = view_of("123")
    replica = started(member(1, 2), recovered=view)
    assert chosen(replica, 1.0, asks(2, view, noted=view_of("3", 6)), asks(3, view)) == "123"


def test_an_older_disk_leaves_the_start_to_a_newer_one_and_waits_anew_when_that_goes():
    replica = started(member(1, 2), recovered=view_of("123"))
    assert chosen(replica, 100.0, asks(2, view_of("2", 6))) == ""
    assert [chosen(replica, now) for now in (129.9, 130.0)] == ["", "1"]


@pytest.mark.parametrize(("kept_running", "wait"), [(False, 30.0), (True, 2.0)])
def test_a_majority_waits_for_the_missing_members(kept_running, wait):
    view = view_of("123")
    replica = started(member(1, 2), recovered=view, majority=True)
    assert [chosen(replica, now, asks(2, view, kept_running=kept_running)) for now in (wait - 0.1, wait)] == ["", "12"]


def test_a_majority_goes_on_from_its_view_beside_a_later_one_that_has_no_quorum():
    view = view_of("123")
    replica = started(member(1, 2), recovered=view, majority=True)
    assert chosen(replica, 30.0, asks(2, view), asks(3, view_of("345", 6), complete=False)) == "12"


@pytest.mark.parametrize("is_complete", [False, True])
def test_one_member_that_knows_the_view_to_be_complete_frees_all_from_the_one_before(is_complete):
    view = view_of("12", before=(("f1", "f3", "f4", "f5"),))
    replica = started(member(1, 2), count=2, recovered=view, majority=True)
    replica.joining.recovered.complete = False
    assert chosen(replica, 30.0, asks(2, view, complete=is_complete)) == ("12" if is_complete else "")
    assert len(replica.membership.first_view.voters()) == (1 if is_complete else 2)


def test_a_node_needs_its_witnesses_no_longer_once_it_hears_of_a_view():
    """They would keep its snapshot, and so their own state out of every vote."""
    view = view_of("12", folders=((1, "f1"), (2, "f2"), (3, "f3")))
    replica = started(member(1, 2), recovered=view, majority=True)
    assert chosen(replica, 30.0, asks(3, last_view=(0, 1, "1:1"))) == ""
    assert replica.joining.witnesses == ("3:2",)
    replica.joining.view_met = 30.0
    assert chosen(replica, 30.1) == ""
    assert replica.joining.witnesses == ()


def test_only_the_leader_of_half_a_view_takes_witnesses():
    view = view_of("1234", folders=tuple((number, f"f{number}") for number in range(1, 6)))
    replica = started(member(2, 2), count=5, recovered=view, majority=True)
    assert chosen(replica, 30.0, asks(1, view), asks(5, last_view=(0, 1, "1:1"))) == ""
    assert replica.joining.witnesses == ()


@pytest.mark.parametrize("lazy", ["1", "2"])
def test_no_tie_is_broken_if_any_member_of_the_half_may_have_lost_updates(lazy):
    view = view_of("1234", folders=tuple((number, f"f{number}") for number in range(1, 6)))
    view = replace(view, members=tuple(replace(each, lazy=each.id == f"s{lazy}") for each in view.members))
    replica = started(member(1, 2), count=5, recovered=view, majority=True)
    assert chosen(replica, 30.0, asks(2, view), asks(5, last_view=(0, 1, "1:1"))) == ""
    assert replica.joining.witnesses == ()


def test_half_of_a_view_does_not_go_on_with_only_one_of_the_two_witnesses_that_it_needs():
    """The witness that it has lost may help the other half, and then both halves would serve."""
    cluster = Model(servers=5)
    one, two = (cluster.all[number].replica for number in "12")
    cluster.connect("134")
    assert cluster.run(cluster.now + 6.0, lambda: len(one.joining.witnesses) == 2)
    cluster.connect("13|245")
    cluster.run(cluster.now + 4.0)
    assert one.context.view is None
    assert [member.id for member in two.context.view.members] == ["s2", "s4", "s5"]
    assert (cluster.serving(), cluster.broken) == ({two.context.view_name}, [])


def test_a_stale_node_names_the_newest_one_as_the_one_to_force():
    replica = started(member(1, 2), recovered=view_of("123"), majority=True)
    assert chosen(replica, 5.0, asks(3, view_of("23", 6))) == ""
    assert "dida data force on s3" in replica.context.notes[-1]


@pytest.mark.parametrize(
    ("state", "members"), [({}, "23"), ({"recovered": view_of("1")}, ""), ({"has_unloaded_state": True}, "")]
)
def test_a_lower_node_that_reaches_no_quorum_is_passed_over_only_if_it_has_no_records(state, members):
    replica = started(member(2, 2), majority=True, begin=True)
    lowest = asks(1, unreached=(member(2).url, member(3).url), **state)
    assert chosen(replica, 1000.0, lowest, asks(3)) == members
