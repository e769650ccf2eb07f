"""Outcomes that a new scheduler hears of after an earlier one has ended the run and released its journal."""

import pytest

from dida.errors import SESSION_EXPIRED, SUPERSEDED, DidaError
from dida.protocols.wire.chains import Adopt, Ended, Execute
from dida.protocols.wire.messages import Epoch
from dida.protocols.wire.records import Assignment, Meta
from dida.scheduler.core.effects import FenceRun
from dida.scheduler.executions.epochs import SEAL_EPOCH_OFFSET
from dida.testing import local_client


@pytest.mark.parametrize("last", [2, SEAL_EPOCH_OFFSET + 2])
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
        assert (report(Epoch(), "sold out").words, scheduler.executions.shown("r1-old")) == (("superseded",), None)
        assert report(Epoch(2, "old"), "sold").words == ()
        assert d.find("r1-old").outcome().output == "sold"


@pytest.mark.parametrize(("pause", "words"), [(0.0, ()), (5.0, ("superseded",))])
def test_a_scheduler_that_was_paused_during_its_fence_asks_again(monkeypatch, pause, words):
    """Its successor may have ended the run with another output meanwhile."""
    chain, fences = (Assignment("sell", 0, "w1", "host", 1, output="sold"),), []
    request = Execute(meta=Meta("r1-old", "old:2000"), input="", next=0, size=1, chain=chain, left=90.0, life="old")

    def result_of(query):
        if not isinstance(query, FenceRun):
            return usual(query)
        fences.append(query)
        return (
            usual(query)
            if len(fences) == 1
            else DidaError(SUPERSEDED, object={"epoch": [SEAL_EPOCH_OFFSET + 1, "next"]})
        )

    with local_client() as d:
        scheduler, usual, now = d.system.durable, d.system.durable._result_of, d.system.durable.machine.context.now
        monkeypatch.setattr(scheduler, "_result_of", result_of)
        monkeypatch.setattr(scheduler.machine.context, "now", lambda: now() + pause * bool(fences))
        scheduler.machine.on_report(Adopt(request=request))
        assert scheduler.answer(lambda: scheduler.machine.on_report(Ended(run="r1-old", chain=chain))).words == words


def test_the_seal_names_the_execution_whose_outcome_was_taken(monkeypatch):
    """A later scheduler reads it from the seal, and would otherwise take the earlier execution's outcome as well."""
    chain, fences = (Assignment("sell", 0, "w1", "host", 1, output="sold"),), []
    meta, earlier = Meta("r1-old", "old:2000"), Epoch(3, "old")
    request = Execute(meta=meta, input="", next=0, size=1, chain=chain, left=90.0, life="old", epoch=earlier)

    def result_of(query):
        if isinstance(query, FenceRun):
            fences.append(query.epoch.number)
        return usual(query)

    with local_client() as d:
        scheduler, usual = d.system.durable, d.system.durable._result_of
        monkeypatch.setattr(scheduler, "_result_of", result_of)
        scheduler.machine.on_report(Adopt(request=request))
        ended = Ended(run="r1-old", chain=chain, epoch=Epoch(4, "old"))
        assert scheduler.answer(lambda: scheduler.machine.on_report(ended)).words == ()
    assert fences == [SEAL_EPOCH_OFFSET + 4]
