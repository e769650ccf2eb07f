"""Signs of life tell a broken link from a node that was away."""

from unittest.mock import Mock

import pytest

from dida.storage.replication.links.reach import RETRY_INTERVAL, Reach

URL = "node:5002"
STEP = 0.125
REPLY_TIMES = [0.5, 1.0, 2.0, 5.0]


def is_ever_broken(reply_time, seconds, shows_life):
    """Return whether a link on which every request fails for so many seconds is called broken."""
    reach = Reach(Mock(reply_time=reply_time, config=Mock(ping_interval=0.25)))
    for step in range(int(seconds / STEP)):
        now = step * STEP
        reach.on_failure(URL, now)
        if shows_life(now):
            reach.on_sign_of_life(URL, now)
        reach.tick(now)
        if reach.broken:
            return True
    return False


@pytest.mark.parametrize("reply_time", REPLY_TIMES)
@pytest.mark.parametrize("away", [0.5, 1, 2, 3, 5, 10, 20])
def test_a_late_sign_from_before_a_crash_does_not_make_the_downtime_count(reply_time, away):
    first_reply = away + reply_time + 2 * RETRY_INTERVAL
    assert not is_ever_broken(reply_time, first_reply, lambda now: now == STEP or now >= away)


@pytest.mark.parametrize("reply_time", REPLY_TIMES)
@pytest.mark.parametrize("interval", [0.25, 1, 2])
def test_regular_signs_of_life_show_a_broken_link(reply_time, interval):
    assert is_ever_broken(reply_time, 3 * (reply_time + interval + RETRY_INTERVAL), lambda now: now % interval == 0)
