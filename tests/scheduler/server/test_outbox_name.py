"""A relay claims an outbox under the name that the leader gives it, so that name must outlive the leader."""

from types import SimpleNamespace

from twisted.internet.defer import Deferred

from dida.protocols.deadlines import Deadlines
from dida.protocols.wire.outbox import ReportOutbox
from dida.scheduler.server.outboxes import OutboxControl, is_default_data
from tools.harness.leaders import LeadingScheduler


def relay_of(leader, home="/data", place="project", has_default_data=False):
    """Return a function that reports an outbox, and a list that gets the system's name from each reply."""

    def run(work):
        leader.start(committed(work, done := Deferred()))
        return done

    def committed(work, done):
        done.callback((yield from work))

    def report():
        answer = Deferred.fromCoroutine(control.answer(ReportOutbox("shop", "relay")))
        answer.addCallback(lambda reply: names.append(reply.object["system"]))

    driver = SimpleNamespace(run=run)
    control = OutboxControl(leader.machine, driver, Deadlines(leader.clock), home, place, has_default_data)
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


def name_of(project, data):
    """Return the name of a new system."""
    report, names = relay_of(LeadingScheduler(), data, project, is_default_data(data, project))
    report()
    (name,) = names
    return name


def test_a_project_that_names_no_data_directory_is_the_same_system_as_in_memory():
    assert name_of("/srv/shop", "/srv/shop/.dida/data/sc1") == name_of("/srv/shop", None)
    assert name_of("/srv/copy", "/srv/copy/.dida/data/sc1") != name_of("/srv/shop", None)


def test_any_other_data_directory_makes_a_new_system():
    for data in ("/srv/shop/data/sc1", "/srv/other/.dida/data/sc1"):
        assert name_of("/srv/shop", data) != name_of("/srv/shop", data)
