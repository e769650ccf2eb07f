"""The verdict on the replies of three servers to `status`."""

import pytest

from dida.client.health import health_of
from dida.wire.durable import ChangeSchedule
from tests.support.ledgers import StoredLedger

GIB = 2**30
DISK = {"folder": "/data/s2", "size": 100 * GIB, "free": 50 * GIB}


def verdict(**changes):
    nodes = []
    for number in (1, 2, 3):
        common = {"url": f"http://host{number}:1", "state": "ready", "pid": 1, "clock": 1000.0 + number}
        view = {"group": 1, "lineage": "a", "membership": "majority", "alive": ["s1", "s2", "s3"], "dead": []}
        nodes.append({**common, "id": f"s{number}", "role": "storage", "disk": DISK, **view})
        nodes.append({**common, "id": f"sc{number}", "role": "scheduler", "leading": number == 1})
    nodes.append({**common, "id": "w1", "role": "worker"})
    return str(health_of([node | changes.get(node["id"], {}) for node in nodes]))


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, "healthy"),
        ({"s3": {"lineage": "b", "group": 2}}, "healthy"),
        ({"s1": {"lineage": "b"}}, "down: the storage is split (s1 on host1 against s2 on host2, s3 on host3)"),
        ({"sc2": {"leading": True}}, "down: 2 schedulers lead (sc1 on host1, sc2 on host2)"),
        ({"sc1": {"leading": False, "leader_silent": 4}}, "degraded: no scheduler leads"),
        ({"sc1": {"leading": False, "leader_silent": 30}}, "down: no scheduler has led for 30 s"),
        ({"s2": {"disk": DISK | {"free": GIB}}}, "degraded: the disk of s2 on host2 is nearly full"),
        ({"s2": {"disk": DISK | {"slow": 2.0, "left_out": True}}}, "degraded: the disk of s2 on host2 is slow (2 s"),
        ({"s2": {"disk": {"folder": "/d", "missing": True}}}, "degraded: the data of s2 on host2 has vanished"),
        ({"s2": {"clock": 1063}, "sc2": {"clock": 1063}}, "degraded: the clock of host2 is 60 s ahead of"),
        ({"s2": {"clock": 941}, "sc2": {"clock": 941}}, "degraded: the clock of host2 is 60 s behind"),
        ({"s1": {"alive": ["s1", "s3"], "dead": ["s2"]}}, "degraded: no further loss is tolerated"),
        ({"sc1": {"problems": ["it is late"]}}, "degraded: it is late"),
    ],
)
def test_the_verdict_names_the_trouble_and_its_machine(changes, expected):
    assert verdict(**changes).startswith(expected)


def test_a_schedule_that_cannot_start_runs_is_reported():
    stored = StoredLedger(max_backlog=1)
    stored.answer(ChangeSchedule("set", "often", every=1.0, operators=("a",)))
    stored.submit()
    assert stored.ledger.schedules.blocked() == []
    stored.advance(2)
    (problem,) = stored.ledger.schedules.blocked()
    assert problem.startswith("the schedule often is blocked: the backlog is full")
