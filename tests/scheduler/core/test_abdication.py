"""When a leader without workers looks for a successor."""

from types import SimpleNamespace

import pytest

from dida.scheduler.core.abdication import WORKERLESS_SECONDS, Abdication


@pytest.mark.parametrize(("splittable", "inquiries"), [(False, 1), (True, 0)])
def test_a_leader_keeps_the_lead_where_no_standby_would_take_over(splittable, inquiries):
    started = []
    workers = SimpleNamespace(reachable={}, there=set())
    context = SimpleNamespace(workers=workers, tasks=SimpleNamespace(start=started.append))
    election = SimpleNamespace(state=SimpleNamespace(certain=True), environment=SimpleNamespace(splittable=splittable))
    abdication = Abdication(context, election)
    for now in (0.0, WORKERLESS_SECONDS):
        abdication.tick(now)
    assert len(started) == inquiries
