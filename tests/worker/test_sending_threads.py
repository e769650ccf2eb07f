"""The sending of a periodic task does not wait for the steps that fill a worker's threads."""

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from dida.base.adapters import PERIODIC_SENDER
from dida.protocols.wire.chains import Execute
from dida.protocols.wire.records import Assignment, Meta
from dida.worker.core.budget import Budget
from dida.worker.runner.threads import Threads


def test_it_gets_one_of_a_few_extra_threads():
    threads, begun = Threads(Clock(), 1), {}

    def run(operator):
        chain = (Assignment(operator, 0, "w1", "host", 1),)
        request = Execute(meta=Meta("r1", "sc", (), 1), input="in", next=0, size=1, chain=chain, left=60.0)
        threads.run(lambda: begun.setdefault(operator, Deferred()), 60, 60, Budget(request, 0.0), remote=True)

    senders = [f"{PERIODIC_SENDER}{number}" for number in range(6)]
    for operator in ("long", "next", *senders):
        run(operator)
    assert list(begun) == ["long", *senders[:4]]
    for sender in senders:
        begun[sender].callback(None)
    assert list(begun) == ["long", *senders]
    begun["long"].callback(None)
    assert list(begun)[-1] == "next"
