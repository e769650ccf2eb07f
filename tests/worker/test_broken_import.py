"""Which steps wait for the repair of an application that cannot be imported, without processes."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from dida.base.adapters import PERIODIC_SENDER
from dida.protocols.wire.runs import CallInfo
from dida.worker.hosts.group import NotLoaded
from dida.worker.server.driver import REPAIR_INTERVAL, StepTask


@pytest.mark.parametrize(
    ("operator", "call", "is_durable", "wait"),
    [
        ("shop.tasks.charge", CallInfo(awaits_operator=True), True, REPAIR_INTERVAL),
        (PERIODIC_SENDER + "shop", None, True, REPAIR_INTERVAL),
        (PERIODIC_SENDER + "shop", None, False, None),
        ("greet", None, True, None),
    ],
)
def test_celerys_tasks_and_their_periodic_sending_wait(operator, call, is_durable, wait):
    task = Mock()
    task._driver.versions.run = AsyncMock(side_effect=NotLoaded("no module named nothere"))
    parent = SimpleNamespace(live=False) if is_durable else None
    request = SimpleNamespace(parent=parent, call=call, code="", assignment=SimpleNamespace(operator=operator))
    with pytest.raises(NotLoaded) as failure:
        StepTask._attempt(task, Mock(request=request)).send(None)
    assert failure.value.retry_after == wait
