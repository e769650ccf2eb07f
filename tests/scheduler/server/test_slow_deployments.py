"""Nothing is deployed while a worker is still importing the code."""

from unittest.mock import AsyncMock, MagicMock, Mock

from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock

from dida.errors import UNAVAILABLE, Unavailable
from dida.protocols.wire.bundles import pack
from dida.protocols.wire.messages import Error, Ok
from dida.scheduler.server.deploying import Deploying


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
