"""A request that is repeated after its run was dropped starts nothing."""

import pytest

from dida.protocols.wire.run_ids import computed
from dida.scheduler.executions.run_ids import RunIds

REQUEST = ("key", "in", ("a",), "")


@pytest.mark.parametrize("is_journalled", [False, True])
def test_the_only_forgotten_run_is_recognised(is_journalled):
    ids = RunIds()
    assert ids.known(*REQUEST) is None
    ids.forget(run := computed(*REQUEST), is_journalled)
    assert ids.known(*REQUEST) == run
