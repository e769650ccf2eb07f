"""Long chains travel as deltas."""

import pytest
import pytest_twisted

from dida.protocols.wire import grammar
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.records import Assignment, Meta
from dida.worker.core.reports import LineTooLong, Outcomes
from tests.scheduler.server.support import define


def requests_to(worker):
    seen, execute = [], worker.cmd_execute
    worker.cmd_execute = lambda request: seen.append(len(grammar.encode(request))) or execute(request)
    return seen


@pytest_twisted.ensureDeferred
async def test_a_hop_does_not_grow_with_the_chain(system):
    define(system, "Step", "pass")
    system.start()
    sizes = requests_to(system.workers[1])
    result = await system.run("13" + " Step" * 200)
    assert [step["output"] for step in result.object["steps"]] == ["+" * count for count in range(1, 201)]
    assert sorted(sizes)[len(sizes) // 2] < sizes[0] / 5


@pytest_twisted.ensureDeferred
async def test_a_worker_that_has_forgotten_the_chain_gets_all_of_it(system, monkeypatch):
    monkeypatch.setattr("dida.worker.core.deltas.MAX_CACHED_BYTES", 0)
    calls = define(system, "Step", "pass")
    system.start()
    assert (await system.run("13" + " Step" * 20)).words == ("done", "+" * 20)
    assert len(calls()) == 20


@pytest.mark.parametrize("size", [2, 20])
def test_the_input_counts_towards_the_length_of_a_hop(size):
    chain = tuple(Assignment("Step", position, "w1", "host", 1) for position in range(size))
    meta = Meta("r1", "host:1", (), 0, {}, {})
    with pytest.raises(LineTooLong):
        Outcomes(50_000).fitting(Execute(meta=meta, input="x" * 49_900, next=1, size=size, chain=chain, left=1))
