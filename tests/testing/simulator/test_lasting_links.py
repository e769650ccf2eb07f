"""The seeds whose links stay broken demand service, and the others that nobody believes in such a link."""

import pytest

from dida.storage.replication.links.reach import Reach
from dida.storage.replication.links.rule import LinkRule
from tools.sweeps.simulator.links import ONE_WAY, TWO_WAY
from tools.sweeps.simulator.scenario import Simulation, plan_of

SEED = 0
"""Its broken link is between s2 and s3."""
CALM = dict.fromkeys(("crash", "pause", "stop", "clog"), "100") | {"armed": "none", "rare": "no", "starts": "0"}
SMALL = CALM | {"replicas": "3", "membership": "majority", "disks": "no", "all_to_all": "16", "tellers": "0"}


def test_ordinary_seeds_draw_every_kind_of_broken_link():
    drawn = {(plan.link_fault, plan.flapping) for plan in map(plan_of, range(500)) if plan.links}
    assert len(drawn) == 2 * len(ONE_WAY + TWO_WAY)


@pytest.mark.release
@pytest.mark.parametrize("kind", ONE_WAY + TWO_WAY)
def test_a_seed_fails_without_the_rule_for_links(kind, monkeypatch):
    plan = plan_of(SEED, SMALL | {"links": "1", "link_fault": kind, "faults": "1"})
    assert Simulation(SEED, plan=plan).run() == []
    monkeypatch.setattr(LinkRule, "is_idle", True)
    assert "do not serve in a settled view" in " ".join(Simulation(SEED, plan=plan).run())


def test_a_seed_fails_if_a_pause_is_taken_for_a_broken_link(monkeypatch):
    monkeypatch.setattr(Reach, "on_failure", lambda reach, url, now: reach.broken.add(url))
    plan = plan_of(0, SMALL | {"partitions": "no", "pause": "0.5", "runs": "0", "durable": "0"})
    assert "a link that is not broken" in " ".join(Simulation(0, plan=plan).run())


@pytest.mark.slow
def test_a_leader_goes_on_without_members_that_stepped_down_for_a_node_that_it_cannot_hear():
    assert Simulation(2701437).run() == []


@pytest.mark.slow
def test_a_voter_with_a_broken_link_is_not_taken_in_again_and_again():
    assert Simulation(2700249).run() == []


@pytest.mark.slow
def test_a_member_takes_over_from_a_leader_whose_stop_cannot_reach_it():
    assert Simulation(2700610).run() == []


@pytest.mark.slow
@pytest.mark.parametrize("seed", [4686232848091, 4686232848097], ids=["stopping hub", "first view"])
def test_nobody_waits_for_a_lower_node_that_cannot_lead(seed):
    assert Simulation(seed).run() == []


@pytest.mark.slow
def test_one_failed_request_and_a_later_restart_are_no_broken_link():
    assert Simulation(4686232848037).run() == []


@pytest.mark.slow
def test_the_last_of_a_stopping_group_hands_over_although_it_cannot_reach_one_that_has_restarted():
    assert Simulation(4686232849366).run() == []


@pytest.mark.slow
def test_a_group_that_stops_during_a_one_way_link_serves_again_after_its_drain():
    assert Simulation(30).run() == []


@pytest.mark.slow
def test_a_shutdown_of_all_nodes_may_outlast_the_faults():
    assert Simulation(4569404880087).run() == []


@pytest.mark.slow
def test_a_member_behind_a_one_way_link_stays_heard_although_slow_disks_space_out_its_heartbeats():
    assert Simulation(83600031).run() == []


@pytest.mark.slow
def test_a_view_that_settles_in_the_last_round_before_the_deadline_counts():
    assert Simulation(94701349).run() == []
