"""What the election concludes from the leader row, from pings, and from the storage's members."""

from unittest.mock import Mock

import pytest
from msgspec import json
from msgspec.structs import replace

from dida.errors import Unavailable, Unreachable
from dida.protocols.wire.messages import PORT_IS_CLOSED, Ok
from dida.scheduler.core.effects import AskScheduler
from dida.scheduler.core.election import NotLeading
from dida.testing.memory import ADDRESS
from tools.harness.leaders import LeadingScheduler


@pytest.mark.parametrize(("later_terms", "ending"), [(0, StopIteration), (1, NotLeading)])
def test_the_lead_is_confirmed_only_if_the_newest_row_has_its_term(later_terms, ending):
    election = LeadingScheduler().machine.election
    row = replace(election.state.leader, term=election.state.leader.term + later_terms)
    work = election.confirm_lead()
    assert next(work).request.latest
    with pytest.raises(ending):
        work.send(Ok((json.encode(row).decode(),)))


def test_a_silent_storage_confirms_no_lead():
    work = LeadingScheduler().machine.election.confirm_lead()
    next(work)
    with pytest.raises(NotLeading, match="the storage has not said"):
        work.send(Unavailable("it is away"))


@pytest.mark.parametrize("is_closed", [True, False])
def test_only_a_closed_port_shows_that_a_leader_has_died(is_closed):
    scheduler = LeadingScheduler()
    election, now = scheduler.machine.election, scheduler.now()
    election.state.succession.on_read(election.state.leader, now, now)
    for reply in (Ok(), Unreachable("no connection", object={PORT_IS_CLOSED: True} if is_closed else {})):
        election.ping_leader()
        scheduler.tasks.resume(scheduler.performed(AskScheduler)[-1], reply)
    assert election.state.succession.is_due(now, False, False) == is_closed


def test_only_a_machine_that_had_a_storage_node_can_count_as_removed():
    election = LeadingScheduler().machine.election
    election._context = Mock(storage=Mock(living=[ADDRESS]))
    is_removed, url = election.environment.is_server_removed, str(ADDRESS.address)
    assert not is_removed(url)
    election._context.storage.living = []
    assert is_removed(url) and not is_removed("elsewhere:1")
