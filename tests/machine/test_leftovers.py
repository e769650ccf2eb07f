"""What remains of a process or a member that has gone."""

from collections import OrderedDict
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from dida.base.coroutines import finish
from dida.console.puppetmaster.local_pcs import LocalPcs
from dida.errors import Unavailable
from dida.machine.project.files import StateFolder
from dida.machine.project.state import stopped_cleanly
from dida.protocols.wire.cluster import Roster
from dida.worker.core.effects import RunnerLost
from dida.worker.hosts.shared import Runners


def test_a_system_that_was_killed_while_it_started_or_stopped_has_not_stopped_cleanly(tmp_path):
    assert stopped_cleanly(tmp_path)
    StateFolder(tmp_path).addresses.write_text("{}")
    assert not stopped_cleanly(tmp_path)


def test_a_removed_key_that_was_never_a_member_spends_no_invitation():
    assert not Roster(removed={"key": True}).is_spent("invitation")


def test_a_pcs_that_has_ended_has_no_pid():
    pcs = object.__new__(LocalPcs)
    pcs._process = SimpleNamespace(transport=SimpleNamespace(pid=None))
    assert pcs.pid == 0


def test_a_turn_that_has_lost_its_runner_is_no_longer_open():
    runners = Mock(_ask=AsyncMock(side_effect=RunnerLost("died")), _suspects=OrderedDict())
    runner = Mock(open_turns=0)
    with pytest.raises(Unavailable):
        finish(Runners._run_turn_in(runners, runner, Mock(deadline=1.0)))
    assert runner.open_turns == 0
