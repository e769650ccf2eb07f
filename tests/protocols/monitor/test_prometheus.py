"""The text of a scrape, of which the part for reused metrics is cached."""

from twisted.internet.task import Clock

from dida.base.metrics import Metric
from dida.protocols.monitor.prometheus import Exposition


def test_a_reused_metric_is_shown_once_and_with_its_latest_values():
    metrics = []
    exposition = Exposition(Clock(), lambda: metrics)

    def scraped():
        return [line for line in exposition.text().decode().splitlines() if line.startswith("dida_schedule_failing")]

    for value in (0, 1, 0):
        metrics[:] = [Metric("schedule_failing", "A failure.", [({"schedule": "a"}, value)], is_reused=True)]
        assert scraped() == scraped() == [f'dida_schedule_failing{{schedule="a"}} {value}.0']
    metrics.clear()
    assert scraped() == []
