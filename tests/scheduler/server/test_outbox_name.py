"""A relay claims an outbox under the name that the leader gives it, so that name must outlive the leader."""

from types import SimpleNamespace

from twisted.internet.defer import Deferred

from dida.protocols.deadlines import Deadlines
from dida.protocols.wire.outbox import ReportOutbox
from dida.scheduler.server.outboxes import OutboxControl
from tools.harness.leaders import LeadingScheduler


def relay_of(leader):
    """Return a function that reports an outbox, and a list that gets the system's name from each reply."""

    def run(work):
        leader.start(committed(work, done := Deferred()))
        return done

    def committed(work, done):
        done.callback((yield from work))

    def report():
        answer = Deferred.fromCoroutine(control.answer(ReportOutbox("shop", "relay")))
        answer.addCallback(lambda reply: names.append(reply.object["system"]))

    control = OutboxControl(leader.machine, SimpleNamespace(run=run), Deadlines(leader.clock), "/data", "project")
    names = []
    return report, names


def test_a_relay_hears_only_a_name_that_is_committed():
    leader = LeadingScheduler()
    report, names = relay_of(leader)
    leader.delay()
    report()
    report()
    assert not names
    leader.release()
    leader.restart()
    report, later = relay_of(leader)
    report()
    assert later[0]
    assert names == 2 * later
