"""Nothing is deployed while a worker is still importing the code."""

from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock

from dida.errors import UNAVAILABLE, Unavailable
from dida.protocols.wire.bundles import pack, stamped, version_of
from dida.protocols.wire.deployments import Deploy, Manifest
from dida.protocols.wire.messages import Error, Ok
from dida.scheduler.ledger.ledger import Ledger
from dida.scheduler.ledger.store.effects import LedgerEnvironment
from dida.scheduler.ledger.store.table import Table
from dida.scheduler.server.deploying import Checked, Deploying


def test_a_check_that_one_worker_has_not_finished_is_to_be_repeated_and_keeps_its_bundle():
    replies = {"w1": Ok(), "w2": Error(UNAVAILABLE, ("not yet",), {"importing": True})}
    workers = MagicMock(reachable=list(replies), ask_for_operators=AsyncMock())
    workers.__getitem__.side_effect = lambda id: Mock(link=Mock(ask=lambda *_: succeed(replies[id])))
    machine, outcomes = Mock(), []
    deployments = machine.election.ledger().deployments
    deployments.parts.return_value = [pack({"a.py": b""})]
    Deferred.fromCoroutine(Deploying(Clock(), machine, Mock(), workers, Mock())._check("v1", 80)).addBoth(
        outcomes.append
    )
    (failure,) = outcomes
    assert failure.check(Unavailable)
    assert failure.value.object == {"importing": True, "why": "the code is still being imported on w2"}
    deployments.keep.assert_called_once_with("v1")


@pytest.mark.parametrize(("later", "is_refused"), [("corrected", True), ("slow", False)])
def test_a_deployment_that_was_overtaken_changes_nothing(monkeypatch, later, is_refused):
    ledger = Ledger(Table({}), LedgerEnvironment(lambda: 0.0, lambda: 1.0, lambda: 4), 1, {}, set())
    machine, checks, outcomes = Mock(**{"election.ledger.return_value": ledger}), [], []
    monkeypatch.setattr(Deploying, "_check", lambda *args: checks.append(Deferred()) or checks[-1])
    monkeypatch.setattr(Deploying, "_await_installation", AsyncMock(return_value=60))
    monkeypatch.setattr(Deploying, "_let_standbys_notice", AsyncMock())
    deploying = Deploying(Clock(), machine, AsyncMock(), MagicMock(), Mock())
    for text in ("slow", later):
        Deferred.fromCoroutine(deploying.answer(Deploy("set", files={"a.py": text}))).addBoth(outcomes.append)
    for check in reversed(checks):
        check.callback(Checked(Manifest()))
    assert ledger.deployments.current == version_of(pack(stamped({"a.py": later.encode()})))
    assert ("a later deployment" in str(outcomes[1])) == is_refused
