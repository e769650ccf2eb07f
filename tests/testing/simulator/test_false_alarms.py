"""Rare situations in which every promise is kept, so the simulator must not complain."""

from tools.bugs.deliberate import QUIET
from tools.sweeps.simulator.scenario import Simulation, plan_of


def simulation_of(seed, **plan):
    return Simulation(seed, plan=plan_of(seed, QUIET | {"tellers": "0", "durable": "0", "power": "100"} | plan))


def test_the_first_values_are_written_although_their_session_expires():
    plan = {"session_ttl": "0.1", "max_waiting": "1", "keys": "3", "write_concern": "3", "gossip_delay": "0.3"}
    assert simulation_of(0, faults="0", late="0.1", **plan).run() == []


def test_a_write_on_the_disk_of_a_stopped_heir_is_not_lost():
    simulation = simulation_of(0, replicas="2", disks="yes", sync="0.05", halt="99", faults="0.5")
    assert simulation.run() == []
    cluster = simulation.cluster
    first, heir = cluster.nodes.values()
    assert any(first.incarnation in holders for holders in simulation.clients.witness.holders.values())

    first.slowness = 0.1
    cluster.stop(first, 100.0)
    assert cluster.run(cluster.now + 10, lambda: first.replica.ended)
    cluster.pause(first)
    simulation.faults[0].left = lambda node: None  # nobody starts them again
    cluster.stop(heir, 100.0)
    assert cluster.run(cluster.now + 10, lambda: heir.replica is None)
    cluster.resume(first)
    assert cluster.run(cluster.now + 10, lambda: first.replica is None)
    assert simulation.wrong == []


def test_a_write_that_is_lost_with_both_holders_and_made_again_counts_once():
    simulation = simulation_of(0, groups="2", runs="1", gossip_delay="2", faults="4")
    runs, take = simulation.runs, simulation.runs.take
    lost = []

    def crash_the_holders(scheduler, run, log):
        take(scheduler, run, log)
        if lost:
            return
        write = log[-1]
        lost.append(write)
        cluster = simulation.clusters[runs.group_of(write.key)]
        for node in cluster.nodes.values():
            if node.replica.state.store.find(write.key, write.version):
                cluster.at(0.0, lambda node=node: cluster.crash(node))
        cluster.at(0.0, lambda: runs._kill(*runs.schedulers.values(), [1.0]))

    start = runs._start
    runs._start = lambda number: start(number, ["acts"])
    runs.take = crash_the_holders
    runs.forget = lambda run: None  # the scheduler dies before it asks for that
    assert simulation.run() == []
    (write,) = lost
    versions = [entry.version for entry in runs.store_of(write.key).versions(write.key) if entry.value == write.asked]
    assert len(versions) == 1
    assert versions != [write.version]


def test_a_shutdown_of_all_leaves_no_removed_node_to_go_on_alone():
    simulation = simulation_of(0, replicas="2", disks="yes", halt="99", faults="0.5")
    assert simulation.run() == []
    cluster, faults = simulation.cluster, simulation.faults[0]
    last, removed = cluster.nodes.values()
    cluster.pause(removed)
    assert cluster.run(cluster.now + 30, lambda: len(cluster.newest_view().members) == 1)

    faults._halt()
    assert not cluster.run(cluster.now + 30, lambda: last.replica is None)
    cluster.resume(removed)
    assert cluster.run(cluster.now + 30, lambda: last.replica is None)
    assert simulation.wrong == []
