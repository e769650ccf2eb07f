"""A batch is sensitive if any of its sends is."""

import pytest

from dida.protocols.wire.runs import CallInfo
from tools.harness.ledgers import StoredLedger

SENSITIVE = CallInfo(sensitive=True)


@pytest.mark.parametrize("plain", [None, CallInfo(shape="[1]")])
@pytest.mark.parametrize("place", range(3))
def test_one_sensitive_send_marks_the_whole_batch(plain, place):
    it = StoredLedger()
    calls = [SENSITIVE if number == place else plain for number in range(3)]
    (run,) = {it.submit("[1]", call=call, unique="u", debounce=1.0, batch=9) for call in calls}
    it.advance()
    it.fail_over()
    job = it.jobs.all[run]
    assert (job.input, it.jobs.sensitivity.covers(job)) == ("[1,1,1]", True)
