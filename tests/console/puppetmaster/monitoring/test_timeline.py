"""The order in which the console shows what several nodes report."""

from dida.console.puppetmaster.monitoring.timeline import Timeline
from dida.protocols.wire.monitor import Event


def event(time, text, message=""):
    return Event(time, "commit", "request", "a", "b", text, message)


def texts(timeline, due=None):
    return [each.text for each in timeline.take(due or timeline.waiting())]


def test_a_message_appears_once_with_all_its_lines_and_before_its_reply_whatever_the_clocks_say():
    for offset in (-100, 0.5, 100):
        timeline = Timeline()
        timeline.add("s1", [event(1, "commit", "m"), event(1, "prepare", "m"), event(3, "prepared", "mr")])
        late = 1 + offset
        timeline.add("s2", [event(late, "commit", "m"), event(late, "prepare", "m"), event(late, "prepared", "mr")])
        assert texts(timeline) == ["commit", "prepare", "prepared"]


def test_events_that_came_after_a_round_began_are_shown_only_if_they_are_earlier():
    timeline = Timeline()
    timeline.add("s1", [event(2, "two")])
    due = timeline.waiting()
    timeline.add("s2", [event(1, "one"), event(3, "three")])
    assert texts(timeline, due) == ["one", "two"]
    assert texts(timeline) == ["three"]
