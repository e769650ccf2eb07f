"""A worker's stop while attempts are running."""

from math import inf
from types import SimpleNamespace

from twisted.internet.defer import succeed
from twisted.internet.task import Clock

from dida.protocols.wire.messages import DRAIN
from dida.protocols.wire.runs import Drain
from dida.protocols.wire.stops import LONG_DRAIN
from dida.worker.server.departure import Draining, step_name
from dida.worker.server.patience import Patience


def attempt(endless=False, awaited_runs=0, is_repeatable=True, oldest_wait=None):
    request = SimpleNamespace(assignment=SimpleNamespace(operator="mail"), place=("r1", 0), durable_step=object())
    budget = SimpleNamespace(is_repeatable=is_repeatable, oldest_wait=oldest_wait)
    policy = SimpleNamespace(may_never_end=endless)
    return SimpleNamespace(request=request, budget=budget, policy=policy, awaited_runs=awaited_runs)


class Stop:
    """A worker that has just been told to stop. It is never idle, so only a time limit ends it."""

    def __init__(self, *attempts, drain=None, finishes_all=False, others_until=0.0):
        self.clock, self.attempts = Clock(), list(attempts)
        self.draining = Draining(
            self.clock,
            "w1",
            None,
            lambda: False,
            lambda: len(self.attempts),
            lambda: None,
            lambda: [step_name(each.request) for each in self.attempts if not each.budget.is_repeatable],
            lambda: [each.request for each in self.attempts],
        )
        self.draining.finishes_all = finishes_all
        patience = Patience(self.clock, lambda: self.attempts, lambda: succeed(self.clock.seconds() < others_until))
        self.draining.be_patient(patience, uses_default=not drain)
        self.answer = self.draining.begin(Drain(within=drain or DRAIN), ends=True)

    def ends_at(self, limit=2 * LONG_DRAIN):
        while not self.answer.called and self.clock.seconds() < limit:
            self.clock.advance(1)
        if not self.answer.called:
            return inf
        assert not self.clock.getDelayedCalls()
        return self.clock.seconds()
