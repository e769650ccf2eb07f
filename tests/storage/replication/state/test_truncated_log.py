"""The updates that a restart or a checkpoint must carry along are bounded in number and in bytes."""

import pytest

from dida.protocols.replication.views import Member
from dida.protocols.wire.messages import Commit, Ok, Write
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.entries import Truncated
from dida.storage.replication.state.recovery import replay
from tests.storage.replication.state.support import Disks

UPDATES = {"write": Write, "commit": lambda key, value: Commit(writes={key: value})}


def recovered_state(node):
    return replay(node.disk, Config(), Member("", 0, "", ""), 0.0).state


@pytest.mark.parametrize("kind", UPDATES)
@pytest.mark.parametrize(("nodes", "size", "count"), [(1, 900_000, 4), (1, 50_000, 25), (2, 400_000, 4)])
def test_large_updates_leave_the_recovered_log_early(kind, nodes, size, count):
    disks = Disks(nodes)
    for number in range(count):
        disks.cluster.ask(disks.nodes[0].url, UPDATES[kind](f"key{number}", "x" * size), str(number))
        disks.run(0.2)
        assert isinstance(disks.replies[str(number)], Ok)
    disks.run(1.0)

    for node in disks.nodes:
        state = recovered_state(node)
        assert state.log.bytes < 2**20
        assert [len(state.store.newest(f"key{number}").value) for number in range(count)] == [size] * count


def test_small_updates_after_large_ones_still_share_an_entry():
    disks = Disks(1)
    (node,) = disks.nodes
    for value in ["x" * 600_000] * 2 + ["small"] * 110:
        disks.write(node, "key", value)
    assert sum(isinstance(entry, Truncated) for entry in node.disk) == 2
