"""Whose requests about schedules count as a runner's: at a node's port, and at the gateway."""

import pytest
from twisted.internet.task import Clock

from dida.base.addresses import Address
from dida.base.permissions import Permission, granted
from dida.client.effects import Ask
from dida.http.sensitive import filtered
from dida.protocols.access.accounts import AccountGate
from dida.protocols.access.authentication import Caller, Gate
from dida.protocols.line_server import LineServerFactory
from dida.protocols.node_commands import NodeCommands, ok
from dida.protocols.security.identity import Identity
from dida.protocols.wire.durable import DURABLE, ChangeRunnerSchedule, ChangeSchedule, RunRunnerSchedule, RunSchedule
from dida.protocols.wire.messages import NODE, verb_of, vocabulary
from tests.protocols.support import Transport


class Node(NodeCommands):
    """It replies with the verb that has reached it."""

    vocabulary = vocabulary(*NODE, *DURABLE)

    def __getattr__(self, name):
        return lambda request: None

    def cmd_schedule(self, request):
        return ok(verb_of(type(request)))

    cmd_runner_schedule = cmd_schedule


@pytest.fixture
def pause_through(monkeypatch):
    monkeypatch.setattr("dida.protocols.line_server.tune", lambda transport: None)

    def pause(gate):
        factory = LineServerFactory(Node(), gate.clock)
        factory.gate = gate
        server = factory.buildProtocol(None)
        server.makeConnection(Transport())
        server.handshakeCompleted()
        server.dataReceived(b"schedule pause nightly\n")
        gate.clock.advance(0)
        return " ".join(server.transport.value().decode().split()[:2])

    return pause


@pytest.mark.parametrize(
    ("kind", "reply"),
    [
        ("admin", "ok schedule"),
        ("worker", "ok runner-schedule"),
        ("scheduler", "error forbidden"),
        ("http", "error forbidden"),
    ],
)
def test_an_admins_request_that_a_node_passes_on_never_becomes_a_runners(pause_through, kind, reply):
    """The refusal sends the admin to the leader. As a runner's, the pause could be undone by any runner."""
    gate = Gate(Clock(), "dida", None)
    gate.identity = lambda transport: Identity("dida", kind, "one")
    assert pause_through(gate) == reply


@pytest.mark.parametrize(
    ("role", "reply"), [("admin", "ok schedule"), ("runner", "ok runner-schedule"), ("viewer", "error forbidden")]
)
def test_a_local_account_changes_schedules_in_its_own_role(pause_through, role, reply):
    assert pause_through(AccountGate(Clock(), {"54321": Permission(role)}, lambda _: 54321)) == reply


@pytest.mark.parametrize(
    ("asked", "for_runner"),
    [(ChangeSchedule("pause", "nightly"), ChangeRunnerSchedule), (RunSchedule("nightly"), RunRunnerSchedule)],
)
def test_the_gateway_sends_the_runners_form_only_for_a_runner(asked, for_runner):
    def call():
        yield Ask(Address("localhost", 1), asked, 1.0)

    def sent_for(role):
        return next(filtered(call(), Caller(granted(role), "ada"))).request

    assert sent_for(Permission.ADMIN) is asked
    assert (type(sent := sent_for(Permission.RUNNER)), sent.name) == (for_runner, "nightly")
