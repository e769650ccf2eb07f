"""The scheduler's count of free processes."""

from dida.scheduler.executions.catalog import Catalog
from dida.scheduler.executions.pools import Pools
from tools.harness.specs import add_pool, offer


def test_a_worker_and_its_stand_in_share_one_pool():
    catalog = Catalog()
    for worker in ("w1", "w2"):
        add_pool(catalog, worker, 4, ["pooled"])
    offer(catalog, "w2", pool_group="w1")
    pools = Pools(catalog)
    pools._taken.update(w1=2, w2=1)
    assert pools.free({"w2": None}) == {"w2": 1}
    assert pools.free({"w1": None}) == {"w1": 1}
