"""Releases up to 0.13.0 have recorded the value of a rejected signal. Viewers do not see it."""

from typing import Literal

import pytest

import dida
from dida.scheduler.ledger.store.rows import RecordedCommand
from dida.scheduler.ledger.workflows.differences import difference

OLD_REASON = "invalid value for signal answer: 'hunter2' is not one of yes, no"


def test_what_a_flow_waits_for_omits_the_value(dida_client, monkeypatch):
    @dida.flow
    async def approves(flow) -> None:
        await flow.signal("answer", Literal["yes", "no"])

    monkeypatch.setattr("dida.functions.flows.replay.rejection", lambda *arguments: OLD_REASON)
    run = dida_client.submit(approves)
    with pytest.raises(dida.DidaError):
        run.signal("answer", "hunter2")
    assert "the last signal was rejected" in run.status().waiting_for
    assert "hunter2" not in f"{run.status()!r} {run.children()!r}"


def test_the_report_of_a_differing_replay_omits_the_value():
    text = difference(RecordedCommand("take", 0.0, "id", OLD_REASON), None)
    assert "a rejected signal" in text
    assert "hunter2" not in text
