"""A run that needs two rates starts although other runs use up each of them in turn."""

from itertools import pairwise

import pytest

from dida.protocols.wire.durable import ChangeQueue
from dida.protocols.wire.runs import Cancel
from tests.scheduler.ledger.support import OPERATORS, Tenants
from tools.harness.specs import list_code


class Rivals(Tenants):
    """Runs of `a` with the key x use the rate of `q` or of that key, and runs in `default` use that of `rated`."""

    def __init__(self, kind, own_interval, operator_interval, **limits):
        super().__init__(**{kind: 1 / own_interval}, **limits)
        list_code(self.environment.catalog, "w1", OPERATORS, rates={"rated": 1 / operator_interval})
        self.starts = {}
        self.send("x", "a")
        self.live(0.37)
        self.send("", "rated", queue="default")
        self.live(0.01)
        self.both = self.send("x", "rated")
        for _ in range(150):
            self.send("x", "a")
            self.send("", "rated", queue="default")

    def live(self, seconds):
        """Sleep as the ledger says, and finish each run at once."""
        end, sleep = self.now + seconds, 0.0
        while True:
            for run in self.advance(sleep):
                self.starts[run] = self.now
                self.finish(run)
            if self.now >= end:
                return
            sleep = min(self.idle, end - self.now) + 1e-9

    def gaps(self, has_rate):
        times = [time for run, time in self.starts.items() if has_rate(self.jobs.all[run])]
        return [later - earlier for earlier, later in pairwise(times)]


@pytest.mark.parametrize("fair", [False, True])
@pytest.mark.parametrize("kind", ["per_key_rate", "rate"])
@pytest.mark.parametrize(("own", "operator"), [(1, 1), (1, 10), (10, 1), (60, 60), (2, 3)])
def test_it_starts_soon_and_both_rates_hold(kind, own, operator, fair):
    it = Rivals(kind, own, operator, fair=fair)
    slower = max(own, operator)
    it.live(12 * slower)
    assert it.starts[it.both] < min(11 * slower, 30 + 4 * slower)
    for interval, gaps in (
        (own, it.gaps(lambda job: job.queue == "q")),
        (operator, it.gaps(lambda job: job.operator == "rated")),
    ):
        assert min(gaps) >= interval
        assert max(gaps) <= 1.03 * (interval + min(own, operator))  # the faster rate never waits for the slower one


@pytest.mark.parametrize("after", range(6))
@pytest.mark.parametrize("action", ["cancel", "pause"])
def test_one_that_is_cancelled_or_paused_does_not_keep_the_rates(action, after):
    it = Rivals("per_key_rate", 1, 10)
    it.live(10.2 * after + 0.3)
    has_started = it.both in it.starts
    it.answer(Cancel(it.both) if action == "cancel" else ChangeQueue("pause", "q"))
    it.live(40)
    assert (it.both in it.starts) == has_started
    assert max(it.gaps(lambda job: job.operator == "rated")) < 13
    assert max(it.starts.values()) > it.now - 11
