"""A sender that asks before its commit gets the error that its send would get."""

from tools.harness.leaders import LeadingScheduler


def test_a_full_backlog_is_refused_before_the_send():
    leader = LeadingScheduler()
    leader.ledger.environment.max_backlog = 1
    (with_room,) = leader.start(leader.machine.requests.check_send("", ""))
    leader.submit("a")
    (when_full,) = leader.start(leader.machine.requests.check_send("", ""))
    assert [getattr(reply, "code", "ok") for reply in (with_room, when_full)] == ["ok", "unavailable"]
