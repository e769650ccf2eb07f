"""A failed compensation is a failure of its own, unless its flow's failure stands for it."""

import pytest

import dida
from dida.cli.retry import _matching
from dida.protocols.wire.runs import ListRuns
from dida.scheduler.core import figures
from dida.scheduler.core.ended import Ended
from dida.scheduler.executions import archived
from tests.support.flows import do, log, undo


@dida.flow
async def waits(flow) -> None:
    await flow.options(undo=undo).call(do, "a")
    await flow.signal("go")
    raise ValueError


def failed(d):
    """Return the operators that lists, `failures` and the archive have as failed. They must agree."""
    ended, request = Ended(d.system.durable.machine), ListRuns(phase="failed", expected=False)
    listed = [run.operators[0] for run in d.runs(request).runs]
    wanted = set(archived.search(request, None).terms)
    kept = [run.operator for run in ended.all() if run.phase == "failed" and wanted <= set(ended.entry(run).terms)]
    scan = figures.failures(ended, request)
    try:
        while True:
            next(scan)
    except StopIteration as end:
        causes = end.value["failures"]
    assert listed == kept == [cause["operator"] for cause in causes]
    return listed


@pytest.mark.parametrize("expected", [(), (ValueError,)])
def test_that_of_a_cancelled_flow_is_listed_counted_and_retried(d, monkeypatch, expected):
    monkeypatch.setattr(undo.__dida__, "expected", expected)
    d.state.set("broken", ["-a"])
    run = d.submit(waits)
    run.cancel()
    assert failed(d) == ["undo"]
    assert d.system.durable.machine.executions.outcomes.totals["expected"] == 0
    d.state.delete("broken")
    d.find(d.runs(phase="failed").runs[0].run).retry().result()
    assert (failed(d), log(d), run.status()["compensated"]) == ([], ["a", "-a"], True)


def test_a_failed_flow_stands_for_its_own(d):
    d.state.set("broken", ["-a"])
    d.submit(waits).signal("go")
    assert failed(d) == ["waits"]


def test_a_bulk_retry_takes_it_once_although_its_flow_is_selected_too(d):
    d.state.set("broken", ["-a"])
    run = d.submit(waits)
    run.cancel()
    assert len(d.runs(state="failed").runs) == 2
    filters = {"state": "failed", "app": None, "since": None, "until": None}
    assert [each.run for each in _matching(d, filters, None)] == [run.id]
