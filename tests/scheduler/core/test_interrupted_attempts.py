"""An attempt that a worker's stop has interrupted counts, even if the scheduler stops right afterwards."""

import pytest

from dida.protocols.wire.chains import Execute
from tools.harness.leaders import LeadingScheduler


def next_attempt(leader):
    leader.restart()
    leader.tick()
    return leader.reply(leader.asked(Execute)[-1])


def test_the_next_leader_goes_on_with_the_next_attempt():
    leader = LeadingScheduler()
    job = leader.submit("a")
    request = leader.reply(leader.asked(Execute)[-1])
    worker = request.assignment.worker
    for number in (1, 2):
        leader.machine.on_worker_left(request.assignment.worker)
        leader.tick()
        request = next_attempt(leader)
        assert (request.assignment.attempt, request.failures) == (number + 1, 0)
    warnings = leader.machine.term.ledger.jobs.all[job.id].warnings
    assert warnings[0] == f"attempt 1 of a was interrupted when {worker} stopped"
    assert len(warnings) == 2


@pytest.mark.parametrize("why", ["another worker", "queued", "refused"])
def test_a_step_that_had_not_begun_on_that_worker_loses_no_attempt(why):
    leader = LeadingScheduler()
    leader.submit("a")
    request = leader.reply(leader.asked(Execute)[-1])
    run = leader.machine.executions[request.meta.run]
    if why == "queued":
        run.queued = run.current
    elif why == "refused":
        run.redispatch_reason = "it is leaving"
    leader.machine.on_worker_left("other" if why == "another worker" else request.assignment.worker)
    leader.tick()
    assert next_attempt(leader).assignment.attempt == 1
