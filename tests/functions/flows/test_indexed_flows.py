"""The indexes of runs follow a workflow's phases, tags, calls and compensations."""

import dida
from tests.support.flows import do, undo
from tests.support.job_indexes import check_indexes


@dida.flow
async def renamed(flow) -> None:
    await flow.options(undo=undo).call(do, "a")
    await flow.signal("first")
    flow.tag(task_id="renamed")
    await flow.signal("second")


def test_the_indexes_equal_a_scan_at_each_stage(d):
    def check():
        check_indexes(d.system.durable.ledger.jobs)

    d.state.set("broken", ["-a"])
    run = d.submit(renamed)
    check()
    run.signal("first")
    check()
    assert d.find("renamed").status()["run"] == run.id

    run.cancel()
    check()
    d.state.delete("broken")
    run.retry()
    check()
    assert run.status()["compensated"]

    d.delete_runs(run.id)
    check()
    assert not d.system.durable.ledger.jobs.all
