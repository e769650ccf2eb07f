"""Outcomes that a new scheduler hears of after an earlier one has ended the run and released its journal."""

import pytest

from dida.chains.epochs import SEAL
from dida.chains.messages import Adopt, Ended, Execute
from dida.chains.records import Assignment, Meta
from dida.errors import SESSION_EXPIRED, DidaError
from dida.scheduling.effects import FenceRun
from dida.testing import local_client
from dida.wire.messages import Epoch


@pytest.mark.parametrize("last", [2, SEAL + 2])
def test_only_the_last_execution_of_a_forgotten_run_counts(monkeypatch, last):
    def report(epoch, output):
        chain = (Assignment("sell", 0, "w1", "host", 1, output=output),)
        meta = Meta("r1-old", "old:2000")
        request = Execute(meta=meta, input="", next=0, size=1, chain=chain, left=9.0, life="old", epoch=epoch)
        scheduler.machine.on_report(Adopt(request=request))
        return scheduler.answer(lambda: scheduler.machine.on_report(Ended(run="r1-old", chain=chain, epoch=epoch)))

    with local_client() as d:
        scheduler, usual = d.system.durable, d.system.durable._result_of
        expired = DidaError(SESSION_EXPIRED, object={"last": last})
        monkeypatch.setattr(scheduler, "_result_of", lambda it: expired if isinstance(it, FenceRun) else usual(it))
        assert (report(Epoch(), "sold out").words, scheduler.runs.shown("r1-old")) == (("superseded",), None)
        assert report(Epoch(2, "old"), "sold").words == ()
        assert d.find("r1-old").outcome().output == "sold"
