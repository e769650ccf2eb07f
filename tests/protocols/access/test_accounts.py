"""What each local account may do at a port without TLS."""

import os

import pytest
from twisted.internet.task import Clock

from dida.base.addresses import Address
from dida.base.permissions import Permission, granted
from dida.client.effects import Ask
from dida.http.sensitive import filtered
from dida.protocols.access.accounts import AccountGate
from dida.protocols.access.authentication import AUTHENTICATION_TIMEOUT, Caller
from dida.protocols.line_server import LineServerFactory
from dida.protocols.node_commands import NodeCommands, ok
from dida.protocols.wire.history import PullHistory
from dida.protocols.wire.messages import NODE, Crash, Write, vocabulary
from tests.protocols.support import Transport

OTHER = 54321
LINES = {"ping": b"ping", "read": b"status", "write": b"write k v", "crash": b"crash", "node": b"pull-history a"}


class Node(NodeCommands):
    vocabulary = vocabulary(*NODE, Write, PullHistory)

    def __getattr__(self, name):
        return lambda request: ok()

    def cmd_crash(self, request):
        return ok()

    def fast_reply(self, line):
        return b"ok" if line.startswith(b"write") else None


def connected(uid, roles, monkeypatch):
    monkeypatch.setattr("dida.protocols.line_server.tune", lambda transport: None)
    factory = LineServerFactory(Node(), Clock())
    factory.gate = AccountGate(factory.clock, {who: Permission(role) for who, role in roles.items()}, lambda _: uid)
    server = factory.buildProtocol(None)
    server.makeConnection(Transport())
    return server


def ask(server, line):
    server.transport.clear()
    server.dataReceived(line + b"\n")
    server.clock.advance(0)
    return server.transport.value().decode()


@pytest.mark.parametrize(
    ("uid", "roles", "allowed"),
    [
        (0, {}, "ping read write crash node"),
        (1234, {"1234": "viewer"}, "ping read write crash node"),
        (OTHER, {}, "ping"),
        (OTHER, {"54321": "viewer", "7": "admin"}, "ping read"),
        (OTHER, {"54321": "viewer", "*": "runner"}, "ping read write"),
        (OTHER, {"54321": "admin", "*": "viewer"}, "ping read write crash"),
        (None, {"54321": "admin"}, "ping"),
        (None, {"*": "admin"}, "ping read write crash"),
    ],
)
def test_each_account_has_its_role(uid, roles, allowed, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: 1234)
    server = connected(uid, roles, monkeypatch)
    assert ask(server, b"auth anything").startswith("ok")
    replies = {name: ask(server, line) for name, line in LINES.items()}
    assert [name for name, reply in replies.items() if reply.startswith("ok")] == allowed.split(), replies
    assert all(reply.startswith(("ok", "error forbidden")) for reply in replies.values())


@pytest.mark.parametrize("roles", [{}, {"54321": "viewer"}])
def test_only_an_account_without_a_role_is_turned_away(roles, monkeypatch):
    server = connected(OTHER, roles, monkeypatch)
    assert r"add runner = [\"54321\"] under [access]" in ask(server, b"write k v")
    server.transport.clear()
    server.clock.advance(AUTHENTICATION_TIMEOUT)
    assert (b"the account 54321" in server.transport.value()) == (not roles)


def test_the_gateway_does_not_lend_the_role_of_its_own_account():
    def call():
        return (yield Ask(Address("localhost", 1), Crash(), 1.0))

    assert isinstance(next(filtered(call(), Caller(granted(Permission.ADMIN), account="web"))), Ask)
    with pytest.raises(StopIteration) as end:
        next(filtered(call(), Caller(granted(Permission.RUNNER), account="web")))
    assert 'admin = ["web"]' in end.value.value.words[0]
