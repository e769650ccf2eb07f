"""When a draining worker ends."""

import pytest
from twisted.internet.task import Clock

from dida.wire.runs import Drain
from dida.worker.server.departure import Draining


@pytest.mark.parametrize("was_drained", [False, True])
def test_only_steps_that_cannot_run_again_outlast_the_limit(was_drained):
    clock = Clock()
    names = ["shop.charge (run r1)"]
    draining = Draining(clock, "w1", None, lambda: False, lambda: 2, lambda: None, lambda: names)
    if was_drained:
        draining.begin(Drain(within=1000))
    left = draining.begin(Drain(within=30, deadline=30), ends=True)
    clock.pump([1] * 100)
    assert not left.called
    names.clear()
    clock.advance(1)
    assert not left.called, "the outcome must still be reported"
    clock.advance(5)
    assert left.called
