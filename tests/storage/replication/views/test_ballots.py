"""One replica's part in a change of the view, with messages that come late, twice or from a rival leader."""

import pytest
from msgspec.structs import replace

from dida.protocols.replication.peers import Has
from dida.protocols.replication.views import Flush, Level
from dida.protocols.wire.messages import Error, Ok
from dida.storage.replication.base.streams import commit_stream
from tests.storage.replication.views.support import MISSED, OLD, PREPARED, flush
from tests.support.lone_replica import in_view, member, sent, started, view_of, write_of

COMMITTED = {commit_stream("3:1"): 1}


# --- the leader ---------------------------------------------------------------------------------


@pytest.fixture
def leader():
    """Replica 1, which has begun a change of the view with the same members."""
    replica = in_view(1, OLD)
    replica.membership.wants_transactions = True
    replica.membership.tick(0.0)
    return replica


def test_a_reply_to_an_earlier_ballot_or_from_a_later_life_does_not_count(leader):
    message = sent(leader, Flush)[0].message
    leader.membership.on_flushed("2:1", message, Has({}), 0.0)
    leader.membership.on_flushed("3:1", replace(message, number=message.number - 1), Has({}), 0.0)
    leader.membership.on_flushed("3:1", message, Has({}, incarnation="3:2"), 0.0)
    leader.membership.on_flushed("3:1", message, None, 0.0)
    assert leader.context.view == OLD
    leader.membership.on_flushed("3:1", message, Has({}), 0.0)
    assert leader.context.view.previous == OLD.name


def test_only_a_reply_to_this_ballots_level_shows_that_a_member_has_everything(leader):
    leader.state.accept([write_of("1:1")], 0.0)
    message, everything = sent(leader, Flush)[0].message, Has({"1:1": 1})
    level = Level(sender="1:1", number=message.number)
    leader.membership.on_levelled("3:1", level, everything, 0.0)
    leader.membership.on_flushed("2:1", message, everything, 0.0)
    leader.membership.on_flushed("3:1", message, Has({}), 0.0)
    assert [each.peer for each in sent(leader, Level)] == ["3:1"]
    leader.membership.on_flushed("3:1", message, everything, 0.0)
    leader.membership.on_levelled("3:1", level, None, 0.0)
    leader.membership.on_levelled("3:1", replace(level, number=level.number - 1), everything, 0.0)
    assert leader.context.view == OLD
    leader.membership.on_levelled("3:1", level, everything, 0.0)
    assert (leader.context.view.previous, leader.context.base) == (OLD.name, {"1:1": 1})
    leader.membership.on_levelled("3:1", level, everything, 0.0)
    assert leader.context.view.number == message.number


def test_the_leader_takes_fetched_updates_only_from_those_that_it_is_levelling(leader):
    message, updates = sent(leader, Flush)[0].message, (write_of("2:1"),)
    leader.membership.on_flushed("2:1", message, Has({"2:1": 1}), 0.0)
    assert not leader.membership.on_fetched("2:1", updates, 0.0), "the base is not fixed yet"
    leader.membership.on_flushed("3:1", message, Has({}), 0.0)
    assert not leader.membership.on_fetched("4:1", updates, 0.0)
    assert leader.state.log.have == {}
    assert leader.membership.on_fetched("2:1", updates, 0.0)
    assert [each.peer for each in sent(leader, Level)] == ["3:1"]


def test_a_follower_takes_no_fetched_updates_after_it_has_reported_what_it_has():
    follower = in_view(2, OLD)
    flush(follower, "1:1", 6)
    assert not follower.membership.on_fetched("3:1", (write_of("3:1"),), 0.0)
    assert follower.state.log.have == {}


def test_a_leader_that_has_promised_a_higher_ballot_does_not_complete_its_own(leader):
    message = sent(leader, Flush)[0].message
    flush(leader, "2:1", 9)
    for peer in ("2:1", "3:1"):
        leader.membership.on_flushed(peer, message, Has({}), 0.0)
    assert leader.context.view == OLD


def test_a_leader_that_is_refused_starts_over_above_the_ballot_that_it_was_told(leader):
    sent(leader, Flush)
    leader.membership.on_changing("2:1", 20, 0.0)
    leader.membership.tick(0.0)
    assert {each.message.number for each in sent(leader, Flush)} == {21}


@pytest.mark.parametrize(("has", "outside"), [(Has({}), False), (None, True)])
def test_a_leaver_that_leads_again_waits_for_those_that_may_have_begun_without_it(has, outside):
    replica = in_view(1, view_of("12", previous="4@1:1"))
    flush(replica, "2:1", 6, replicas="24")
    replica.membership.wants_transactions = True
    replica.membership.tick(0.0)
    messages = {each.peer: each.message for each in sent(replica, Flush)}
    replica.membership.on_flushed("2:1", messages["2:1"], Has({}), 0.0)
    replica.membership.on_flushed("4:1", messages["4:1"], None, 0.0)
    assert replica.context.view.number == 5
    replica.membership.on_flushed("4:1", messages["4:1"], has, 0.0, outside)
    assert replica.context.view.number == 7


# --- a follower ---------------------------------------------------------------------------------


def test_a_flush_that_does_not_name_this_incarnation_stops_nothing():
    follower = in_view(2, OLD)
    message = Flush(sender="1:1", view=OLD.name, number=6, members=(member(1), member(2, life=2)))
    assert isinstance(follower.membership.on_flush(message, 0.0), Error)
    assert follower.context.serving


def test_only_the_promised_ballot_levels_a_member_and_only_in_the_view_that_it_reported():
    follower = in_view(2, OLD)
    flush(follower, "3:1", 7)
    level = Level(sender="3:1", view=OLD.name, number=7, ranges=(write_of("3:1"),), prepared=(PREPARED,))
    for other in ({"number": 6}, {"sender": "1:1"}, {"view": "4@1:1"}):
        assert isinstance(follower.membership.on_level(replace(level, **other), 0.0), Error)
    assert follower.state.log.have == {}
    reply = follower.membership.on_level(level, 0.0)
    assert (reply.object["have"], reply.object["prepared"]) == ({"3:1": 1}, [PREPARED.name])


def test_news_of_a_lower_ballot_takes_no_promise_back():
    follower = in_view(2, OLD)
    flush(follower, "3:1", 7)
    for number in (6, 7):
        follower.membership.on_changing("1:1", number, 0.0)
    assert isinstance(flush(follower, "1:1", 7), Error)


def test_a_member_that_follows_a_higher_ballot_enters_a_view_without_serving_it():
    follower = in_view(2, OLD)
    follower.state.prepare(PREPARED)
    flush(follower, "3:1", 7)
    view = view_of("123", 6, previous=OLD.name)
    assert isinstance(follower.membership.on_install("1:1", view, {}, 0.0), Ok)
    assert not follower.context.serving
    assert isinstance(flush(follower, "1:1", 7), Error)
    assert follower.state.prepared.by_key, "the other leader may commit it"
    assert flush(follower, "1:1", 8).object["prepared"] == [], "it is no transaction of the view that is changed now"


def test_a_member_enters_no_view_that_begins_with_other_updates_than_it_has():
    follower = in_view(2, OLD)
    view = view_of("123", 6, previous=OLD.name)
    assert isinstance(follower.membership.on_install("1:1", view, {"1:1": 1}, 0.0), Error)
    assert follower.context.view is None


def test_an_install_that_comes_again_or_late_changes_nothing():
    follower = in_view(2, OLD)
    follower.state.accept([write_of("1:1")], 0.0)
    assert isinstance(follower.membership.on_install("1:1", OLD, {}, 0.0), Ok)
    assert isinstance(follower.membership.on_install("1:1", view_of("13", 4), {}, 0.0), Error)
    assert (follower.context.view, follower.context.serving) == (OLD, True)


def test_a_record_that_two_sister_views_commit_is_committed_once():
    follower = in_view(2, OLD)
    follower.state.prepare(PREPARED)
    for number in (6, 7):
        view = view_of("123", number, previous=OLD.name, found=(PREPARED.name,))
        assert isinstance(follower.membership.on_install("1:1", view, COMMITTED, 0.0), Ok)
    assert len(follower.state.store.versions("prepared")) == 1


def test_a_record_that_only_the_second_of_two_sister_views_commits_is_committed():
    follower = in_view(2, OLD)
    follower.state.prepare(PREPARED)
    flush(follower, "3:1", 7)
    follower.membership.on_install("1:1", view_of("123", 6, previous=OLD.name), {}, 0.0)
    sister = view_of("32", 7, previous=OLD.name, found=(PREPARED.name,))
    assert isinstance(follower.membership.on_install("3:1", sister, COMMITTED, 0.0), Ok)
    assert len(follower.state.store.versions("prepared")) == 1


# --- an install that a node missed before it restarted ------------------------------------------


def test_a_restarted_node_applies_the_install_that_it_missed():
    replica = started(member(2, 2), recovered=OLD)
    replica.state.prepare(PREPARED)
    view = replace(MISSED, found=(PREPARED.name,), transactions=True)
    assert isinstance(replica.membership.on_install("1:1", view, COMMITTED, 0.0), Ok)
    restored = replica.membership.to_restore
    assert (restored.view, restored.promised, restored.state.transactions) == (view, (6, "1:1"), True)
    assert restored.state.store.newest("prepared").value == "value"


@pytest.mark.parametrize(
    ("view", "base"),
    [
        pytest.param(MISSED, {"1:1": 1}, id="it lacks an update"),
        pytest.param(replace(MISSED, previous="5@3:1"), {}, id="it has the state of another view"),
        pytest.param(replace(MISSED, number=4), {}, id="it has entered a later view"),
        pytest.param(view_of("13", 6, previous=OLD.name), {}, id="it was no member"),
    ],
)
@pytest.mark.parametrize("has_copy", [False, True])
def test_a_restarted_node_applies_no_install_that_it_could_not_have_entered(view, base, has_copy):
    replica = started(member(2, 2), recovered=OLD)
    if has_copy:
        replica.joining.recovered.copy, replica.joining.recovered.copied = started(member(2)).state, "4@3:1"
    assert isinstance(replica.membership.on_install("1:1", view, base, 0.0), Error)
    assert replica.membership.to_restore is None
    assert replica.context.incarnation == "2:2"


# --- being removed ------------------------------------------------------------------------------


@pytest.mark.parametrize("has_more", [False, True])
def test_a_leaver_that_is_removed_says_whether_the_others_have_its_updates(has_more):
    replica = in_view(2, view_of("123", disks=False))
    if has_more:
        replica.state.accept([write_of("2:1")], 0.0)
    replica.membership.leaving.begin(30.0, 0.0)
    replica.membership.fence(view_of("13", 9, disks=False), 0.0)
    assert replica.membership.leaving.left.kept is not has_more
    assert replica.membership.losses.discarded == has_more


def test_a_leaver_ends_at_once_when_the_only_leader_that_it_follows_has_gone_on():
    replica = in_view(2, OLD, majority=True)
    replica.membership.leaving.begin(30.0, 0.0)
    flush(replica, "1:1", 6, replicas="13")
    replica.membership.on_other_view("3:1", view_of("13", 6, previous=OLD.name), {}, False, 0.0)
    assert replica.membership.leaving.left.kept


@pytest.mark.parametrize("leaves", [False, True])
def test_a_stalled_member_steps_down_for_an_outsider_unless_it_is_shutting_down(leaves):
    replica = in_view(1, OLD, majority=True)
    if leaves:
        replica.membership.leaving.begin(30.0, 0.0)
    for tick in range(40):
        replica.membership.tick(tick / 4)
    assert replica.context.view == OLD, "nobody is there to vote with"
    replica.membership.on_other_view("", None, {}, False, 10.0)
    replica.membership.tick(10.0)
    assert (replica.context.view == OLD) is leaves


def test_a_leader_gives_its_change_up_if_it_fetches_updates_beyond_the_base(leader):
    """A rival with a higher ballot has levelled that member meanwhile. The view would fail an assertion."""
    message = sent(leader, Flush)[0].message
    leader.membership.on_flushed("2:1", message, Has({"2:1": 1}), 0.0)
    leader.membership.on_flushed("3:1", message, Has({"2:1": 1}), 0.0)
    assert leader.membership.on_fetched("2:1", (write_of("2:1"), write_of("3:1")), 0.0)
    assert leader.context.view == OLD
