"""Placement takes short cuts among many workers, and chooses as a plain scan of all of them would."""

from collections import Counter
from random import Random

import pytest

from dida.protocols.wire.deployments import Manifest
from dida.scheduler.executions.catalog import Catalog
from dida.scheduler.executions.fleet import MAX_ANSWERS, Fleet
from dida.scheduler.executions.pools import Pools
from dida.scheduler.executions.scheduling import POLICIES, LeastActive, RoundRobin
from tools.harness.specs import add_labels, add_pool, offer

IDS = [f"w{number}" for number in range(12)]


def fleet_of(ids):
    return Fleet({id: (id, 1) for id in ids})


@pytest.mark.parametrize("kind", POLICIES.values())
def test_a_policy_takes_the_first_of_the_best_workers(kind):
    rng, policy = Random(1), kind()
    for id in rng.sample(IDS, len(IDS)):
        policy.on_worker(id)

    def rank(id, due):
        load = policy.loads[id]
        return load.last if kind is RoundRobin else (due and load.executing, load.active, load.last)

    for _ in range(500):
        able, due = rng.sample(IDS, rng.randint(1, len(IDS))), rng.random() < 0.5
        expected = min((id for id in policy.loads if id in able), key=lambda id: rank(id, due))
        assert policy.on_assign(able, due) == expected
        policy.on_moved(rng.choice(IDS), rng.choice(IDS))
        policy.on_confirm(rng.choice(IDS))


def test_the_reason_names_a_few_workers_and_counts_many():
    policy = LeastActive()
    for id in IDS:
        policy.on_worker(id)
    policy.on_moved("", "w0")
    chosen = policy.on_assign(IDS)
    assert policy.reason(chosen, IDS[:3]) == "least-active: w1 0, w2 0, w0 1"
    assert policy.reason(chosen, IDS[:3], due=False) == "least-active: w0 0, w1 0, w2 0"
    assert policy.reason(chosen, IDS) == "least-active: w1 0 and 11 more"


def free_by_scan(catalog, taken, workers):
    free = {id: share - taken[id] for id, share in catalog.pool_shares(workers).items()}
    for id in free:
        if limit := catalog.group_limit(id):
            mates = [
                other for other, group in catalog.offers.pool_groups.items() if group == catalog.offers.pool_groups[id]
            ]
            free[id] = min(free[id], limit - sum(taken[mate] for mate in mates))
    for stand_in, worker in catalog.offers.pool_groups.items():
        if worker in catalog.offers.processes:
            pair = catalog.offers.processes.keys() & {stand_in, worker}
            left = min(catalog.offers.processes[id] for id in pair) - sum(taken[id] for id in pair)
            free.update({id: min(free[id], left) for id in pair if id in free})
    return {id: count for id, count in free.items() if count > 0}


def test_free_processes_are_those_that_a_scan_finds():
    rng, catalog, ids = Random(1), Catalog(), IDS[:6]
    pools, run = Pools(catalog), object()
    for _ in range(1000):
        add_pool(catalog, rng.choice(ids), rng.randrange(5), ["a"])
        worker, group = rng.choice(ids), rng.choice(["", "", "host1", "host2", *ids[:2]])
        offer(catalog, worker, pool_group=group, concurrency=rng.randrange(7))
        pools._taken = Counter(rng.choices(ids, k=rng.randint(1, 10)))
        pools.workers[run] = own = rng.choice(list(pools._taken))
        workers = fleet_of(rng.sample(ids, rng.randint(1, len(ids))))
        assert pools.free(workers) == (expected := free_by_scan(catalog, pools._taken, workers))
        assert pools.has_free(workers) == bool(expected)
        assert pools.free(workers, run) == (expected := free_by_scan(catalog, pools._taken - Counter([own]), workers))
        assert {id for id in ids if pools.has_room(id, workers, run)} == expected.keys()


def test_a_fleet_is_scanned_once_for_each_question():
    catalog, fleet = Catalog(), fleet_of(IDS)
    add_labels(catalog, "w1", ["gpu"], {})
    assert list(catalog.with_label("gpu", fleet)) == ["w1"]
    assert catalog.with_label("gpu", fleet) is catalog.with_label("gpu", fleet)
    assert catalog.with_label("other", fleet) == {}


def test_a_fleet_keeps_a_bounded_number_of_answers():
    catalog, fleet = Catalog(), fleet_of(IDS)
    for number in range(3 * MAX_ANSWERS):
        catalog.able(f"operator{number}", fleet)
    assert len(fleet.answers) <= MAX_ANSWERS + 1


def test_the_answers_follow_the_deployments():
    catalog, fleet = Catalog(), fleet_of(["w1"])
    offer(catalog, "w1")
    add_pool(catalog, "w1", 4, ["a"])
    offer(catalog, "w1", pool_group="host", concurrency=2)
    catalog.declared.on_bundle("v1", Manifest(operators={"a": "a.py"}))
    assert catalog.of("v2").able("a", fleet), "a deployment that is not loaded may have any operator"
    catalog.declared.on_bundle("v2", Manifest(operators={"b": "b.py"}))
    assert catalog.of("v1").able("a", fleet)
    assert not catalog.of("v2").able("a", fleet)
    assert catalog.count_processes("", fleet) == 2
    catalog.declared.on_deployed("v2", 1.0)
    assert catalog.count_processes("", fleet) == 4


def test_the_answers_follow_the_label_that_an_operator_needs():
    catalog, fleet = Catalog(), fleet_of(["w1", "w2"])
    add_labels(catalog, "w1", ["gpu"], {})
    assert len(catalog.able("a", fleet)) == 2
    add_labels(catalog, "w2", [], {"a": "gpu"})
    assert list(catalog.able("a", fleet)) == ["w1"]
