"""What must be in the storage before the leader answers a request."""

from dida.protocols.wire.messages import LedgerCommit, Ok
from dida.protocols.wire.runs import Run
from dida.scheduler.core.effects import ConfirmUpdates
from tools.harness.leaders import LeadingScheduler


def test_the_commit_of_a_run_depends_on_the_updates_that_its_client_has_seen():
    leader = LeadingScheduler()
    leader.start(leader.machine.submit(Run("in", ("a",), durable=True, after={"9:other": 5})))
    leader.delay()
    leader.tasks.resume(leader.performed(ConfirmUpdates)[-1], Ok())
    leader.settle()
    assert leader.asked(LedgerCommit)[-1].request.after.get("9:other") == 5
