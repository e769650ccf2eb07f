"""A worker's debug reports reach the console's debug port."""

from dida.base.addresses import Address
from dida.console.puppetmaster.debug_port import DebugCommands
from dida.protocols.connections.link_pool import ConnectionPool
from dida.protocols.wire.chains import Output
from dida.protocols.wire.messages import Ok
from dida.protocols.wire.records import Meta
from tests.support.memory_network import MemoryNetwork


def test_reports_that_share_a_line_are_all_shown(monkeypatch):
    network, said, replies = MemoryNetwork(monkeypatch), [], []
    network.listen(Address("console", 1), DebugCommands(said.append))
    pool = ConnectionPool(network, 2**20)
    meta = Meta(run="r1", scheduler="a:1", storage=())
    for position in range(50):
        report = Output(run="r1", position=position, operator="Op", worker="w1", output="x", meta=meta)
        pool.ask("console", 1, report, 5.0).addBoth(replies.append)
    network.run(1)
    assert replies == [Ok()] * 50
    assert sum(line.startswith("debug") for line in said) == 50
