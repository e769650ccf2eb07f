"""A sender waits for a system that is on its way back, and for no other. All times are virtual."""

import json

import pytest

from dida.base.coroutines import finish
from dida.client.connections.sync_driver import Driver
from dida.client.requests.conversation import Conversation
from dida.client.sending import shared
from dida.errors import Unavailable, Unreachable
from dida.protocols.wire.messages import DEFAULT_DEADLINE
from tests.client import support
from tests.client.support import PCS, RUN, SCHEDULER

machine = support.machine

TIMEOUT = 5.0


def send(machine, url=PCS):
    destination = shared.Destination((url,), TIMEOUT, "", "", "broker_url")
    with shared.shared_client(destination, machine.now + TIMEOUT, "send") as client:
        return shared.submit(client, RUN)


def test_a_sender_waits_through_a_restart_and_the_loading_after_it(machine):
    machine.back = machine.planned_until = 100.0
    machine.leads = 5000.0
    assert send(machine) == "r1"


def test_a_request_that_succeeds_costs_no_question(machine):
    send(machine)
    assert machine.questions == 0


@pytest.mark.parametrize("planned", [0.0, 20.0])
def test_a_sender_gives_up_one_timeout_after_the_last_sign_of_a_restart(machine, planned):
    machine.back, machine.planned_until = 1000.0, planned
    with pytest.raises(Unavailable, match="DIDA is not available"):
        send(machine)
    assert planned + TIMEOUT - 1 <= machine.now <= planned + TIMEOUT + 0.01
    assert machine.questions <= 2 * machine.now + 1


def test_the_pcs_of_a_machine_that_is_down_is_not_asked(machine):
    machine.back, machine.refusal = 1000.0, Unreachable("no route", object={"host_is_down": True})
    with pytest.raises(Unavailable):
        send(machine)
    assert machine.questions == 0


@pytest.mark.parametrize("rows", [lambda now: 7, lambda now: int(now) % 10], ids=["stuck", "starting over"])
def test_a_leader_that_gets_no_further_holds_up_no_sender(machine, rows):
    machine.leads, machine.rows = 1000.0, lambda: rows(machine.now)
    with pytest.raises(Unavailable, match="loading"):
        send(machine)
    assert machine.now < 30


@pytest.mark.parametrize(("url", "waits"), [(SCHEDULER, True), ("127.0.0.1:2", True), ("localhost:9", False)])
def test_a_first_connection_finds_the_pcs_in_the_project_if_the_node_is_the_projects(machine, tmp_path, url, waits):
    (tmp_path / ".dida").mkdir()
    (tmp_path / ".dida/system.json").write_text(json.dumps({"urls": [SCHEDULER, PCS], "pcs": PCS}))
    machine.back = machine.planned_until = 100.0
    if waits:
        assert send(machine, url) == "r1"
    else:
        with pytest.raises(Unavailable):
            send(machine, url)
        assert machine.now == 0


@pytest.mark.parametrize("deadline", [DEFAULT_DEADLINE, 9.0])
def test_a_native_client_waits_too_unless_it_was_given_a_deadline(machine, deadline):
    machine.back = machine.planned_until = 100.0
    machine.leads = 200.0
    talk = Conversation([PCS], "session", lambda: machine.now, deadline)
    call = Driver([], shared.Access()).result(talk.start(RUN))
    if deadline is DEFAULT_DEADLINE:
        assert finish(call).id == "r1"
    else:
        with pytest.raises(Unavailable):
            finish(call)
        assert machine.now == pytest.approx(deadline)
