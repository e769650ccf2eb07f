"""What macOS, Windows and WSL do differently, emulated."""

import asyncio
import errno
import gc
import os
import socket
import sys
from contextlib import closing
from unittest.mock import Mock

import pytest

from dida.base.addresses import Address
from dida.base.permissions import EVERYBODY, Permission, account_refusal
from dida.client import aio
from dida.client.connections.sockets import Connection
from dida.process.progress_deadline import activity
from dida.protocols.connections.socket_options import tune
from dida.protocols.security.client import Access
from dida.supervisor.layout import is_free
from dida.worker.runner.stacks import stack_text


@pytest.fixture
def listener():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield Address("localhost", listener.getsockname()[1])


def test_a_port_is_not_free_while_another_program_has_its_wildcard(listener, monkeypatch):
    def bind_like_bsd(self, address):
        if address[0] == "0.0.0.0":
            raise OSError(errno.EADDRINUSE, "in use")

    monkeypatch.setattr(socket.socket, "bind", bind_like_bsd)
    assert not is_free(listener.port)


def test_a_port_is_free_while_another_program_has_it_on_another_address(listener):
    assert is_free(listener.port, "127.0.0.2")


def test_only_linux_tells_whether_a_process_is_runnable(monkeypatch):
    assert activity(os.getpid(), children=False).runnable
    monkeypatch.setattr(sys, "platform", "darwin")
    assert not activity(os.getpid(), children=False).runnable


def test_a_refused_socket_option_is_no_error(listener, monkeypatch):
    refuse = Mock(side_effect=OSError(errno.EINVAL, "invalid argument"))
    monkeypatch.setattr(socket.socket, "setsockopt", refuse)
    with closing(Connection(listener, Access())) as connection:
        tune(Mock(spec=["getHandle"], getHandle=lambda: connection._socket))
    assert refuse.call_count > 2


def test_localhost_is_dialled_on_ipv4_first(listener, monkeypatch):
    look_up = socket.getaddrinfo

    def only_numbers(host, *arguments, **options):
        assert host != "localhost"
        return look_up(host, *arguments, **options)

    async def connect():
        (await aio._dial(listener, asyncio.Protocol)).close()

    monkeypatch.setattr(socket, "getaddrinfo", only_numbers)
    Connection(listener, Access()).close()
    asyncio.run(connect())


def test_the_refusal_of_an_unidentified_connection_names_wsl():
    assert "WSL's mirrored mode" in account_refusal(EVERYBODY, Permission.VIEWER)
    assert "WSL" not in account_refusal("www-data", Permission.VIEWER)


def test_python_3_11_collects_no_garbage_while_it_reads_the_threads_frames(monkeypatch):
    was_enabled = []
    monkeypatch.setattr(sys, "_current_frames", lambda: was_enabled.append(gc.isenabled()) or {})
    stack_text(1, None, None)
    assert (was_enabled, gc.isenabled()) == ([sys.version_info >= (3, 12)], True)
