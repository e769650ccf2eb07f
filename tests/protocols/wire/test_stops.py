"""One function says how long a stop waits for a step."""

from math import inf

import pytest

from dida.protocols.wire.stops import Awaited, StepKind, StopSettings, lending_seconds, seconds_for

STEPS = StepKind(), StepKind(is_durable=False), StepKind(may_never_end=True), StepKind(is_repeatable=False)


@pytest.mark.parametrize(
    ("settings", "seconds"),
    [
        (StopSettings(Awaited.NONE, drain=60), [1, 1, 1, inf]),
        (StopSettings(Awaited.DURABLE), [30, 1, 30, inf]),
        (StopSettings(Awaited.DURABLE, waits_for_tasks=True), [3600, 1, 30, inf]),
        (StopSettings(drain=60, waits_for_tasks=True), [60, 60, 60, inf]),
        (StopSettings(finishes_all=True), [inf, inf, inf, inf]),
        (StopSettings(waits_for_tasks=True, finishes_all=True), [inf, inf, 30, inf]),
    ],
)
def test_the_limit_for_each_kind_of_step(settings, seconds):
    assert [seconds_for(settings, step) for step in STEPS] == seconds
    assert all(lending_seconds(settings, step) <= min(3600, seconds_for(settings, step)) for step in STEPS)
