"""The kernel names the account of a connection only while that is certain."""

import os
import socket
import struct
import sys
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from dida.protocols.access.socket_owners import SocketOwners, can_identify_accounts

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has sock_diag")


@pytest.fixture
def peer_uid():
    with closing(SocketOwners()) as owners:
        yield owners.peer_uid


@pytest.fixture
def connect():
    def connect(bound="127.0.0.1", dialled="127.0.0.1"):
        if ":" in bound + dialled and not has_ipv6():
            pytest.skip("this machine has no IPv6")
        family = socket.AF_INET6 if ":" in bound else socket.AF_INET
        with socket.create_server((bound, 0), family=family, dualstack_ipv6="ffff" in bound) as listener:
            client = stack.enter_context(socket.create_connection((dialled, listener.getsockname()[1])))
            return client, stack.enter_context(listener.accept()[0])

    with ExitStack() as stack:
        yield connect


def has_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


@pytest.mark.parametrize(
    "hosts",
    [("127.0.0.2", "127.0.0.2"), ("::1", "::1"), ("127.0.0.1", "::ffff:127.0.0.1"), ("::ffff:127.0.0.1", "127.0.0.1")],
)
def test_an_open_or_half_closed_connection_has_its_owner(peer_uid, connect, hosts):
    client, accepted = connect(*hosts)
    assert peer_uid(accepted) == os.geteuid()
    client.shutdown(socket.SHUT_WR)
    assert peer_uid(accepted) == os.geteuid()


@pytest.mark.parametrize("is_reset", [False, True])
def test_a_closed_connection_has_none(peer_uid, connect, is_reset):
    client, accepted = connect()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_reset, 0))
    client.sendall(b"crash\n")
    client.close()
    assert peer_uid(accepted) is None


def test_a_listener_on_the_port_of_a_vanished_client_does_not_count(peer_uid):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        gone = SimpleNamespace(
            family=socket.AF_INET, getpeername=listener.getsockname, getsockname=lambda: ("127.0.0.1", 9)
        )
        assert peer_uid(gone) is None


def test_the_trial_fails_without_sock_diag(monkeypatch):
    assert can_identify_accounts()
    monkeypatch.setattr(sys, "platform", "darwin")
    assert not can_identify_accounts()


def test_the_trial_ends_if_its_connection_arrives_with_another_address(monkeypatch):
    accept = socket.socket.accept
    monkeypatch.setattr("dida.protocols.access.socket_owners.PROBE_TIMEOUT", 0.01)
    monkeypatch.setattr(socket.socket, "accept", lambda listener: (accept(listener)[0], ("10.0.0.1", 1)))
    assert not can_identify_accounts()
