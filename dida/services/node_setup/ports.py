"""Binds a process's listening sockets early in its start, so that a failure is one line on standard error."""

from __future__ import annotations

import errno
import os
import socket
import sys
from typing import Any, NoReturn

from twisted.internet.interfaces import IReactorTime
from twisted.logger import LogEvent, Logger, globalLogPublisher

from dida.base.addresses import Address
from dida.protocols.access.refusal_log import LOG_INTERVAL
from dida.protocols.connections import tls
from dida.services.node_setup import security


def fail(command: str, text: str) -> NoReturn:
    """Abort the start of the process, with a one-line message on standard error and exit status 1."""
    raise SystemExit(f"twistd {command}: {text}")


def fail_while_starting(command: str, text: str) -> NoReturn:
    """Exit with a one-line message on the real standard error, after twistd has redirected `sys.stderr` to its log."""
    sys.stderr = sys.__stderr__
    fail(command, text)


def bind(command: str, url: Address, listen: tuple[str, int | None] | None = None) -> socket.socket:
    """Return a socket that listens at `url`, or at `listen` if it is given. Exit with a message if that fails."""
    host, port = listen or (url.host, None)
    address = Address(host, port or url.port)
    option = "--url" if listen is None else "--listen"
    try:
        found = socket.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as problem:
        reason = problem.strerror if isinstance(problem, OSError) else "invalid host name"
        fail(command, f"cannot find the host of {option} {address}: {reason}")
    family, kind, protocol, _, where = min(found, key=lambda entry: entry[0] != socket.AF_INET)
    listening = socket.socket(family, kind, protocol)
    listening.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listening.setblocking(False)
    try:
        listening.bind(where)
        security.check_exposed(command, str(where[0]), str(address))
        listening.listen(1024)
    except OSError as problem:
        listening.close()
        hint = _LISTEN_HINTS.get(problem.errno or 0, f"give {option} an address of this machine")
        at = str(address) if listen is None else f"{address} (--listen)"
        fail(command, f"cannot listen on {at}: {os.strerror(problem.errno or 0).lower()}: {hint}")
    if where[0] == "127.0.1.1" != host:
        sys.stderr.write(
            f"twistd {command}: warning: {host} resolves to 127.0.1.1, a loopback address that other machines cannot"
            " reach: correct /etc/hosts, or add --listen with this machine's network address\n"
        )
    return listening


_LISTEN_HINTS = {
    errno.EADDRINUSE: "choose another port, or stop what listens there",
    errno.EACCES: "choose a port from 1024 up, or run with permission to bind this one",
    errno.EADDRNOTAVAIL: "this machine has no such address: choose a local one with --listen HOST",
}


MAX_ACCEPTS = 20
"""The most connections that a port accepts in one reactor iteration."""


MAX_ACCEPTS_TLS = 1
"""The most connections that a TLS port accepts in one reactor iteration. Each takes half a millisecond."""


def bound_accepts(port: Any) -> None:
    """Limit how many connections a listening port accepts in one reactor iteration.

    Under load, Twisted raises its own limit by twenty per iteration. Existing connections would then stall while
    thousands of new ones arrive.
    """
    accept, most = port.doRead, MAX_ACCEPTS if tls.mine() is None else MAX_ACCEPTS_TLS

    def accept_some() -> None:
        port.numberAccepts = min(port.numberAccepts, most)
        accept()

    port.doRead = accept_some


def throttle_accept_errors(port: Any, clock: IReactorTime) -> None:
    """Make a listening port log at most one failed accept in `LOG_INTERVAL`.

    A process that has no descriptor left would otherwise log three lines for each connection, until its disk is full.
    """
    quiet_until = clock.seconds()

    def observe(event: LogEvent) -> None:
        nonlocal quiet_until
        if clock.seconds() >= quiet_until:
            quiet_until = clock.seconds() + LOG_INTERVAL
            globalLogPublisher(event)

    port._logger = Logger(namespace="twisted.internet.tcp.Port", observer=observe)  # type: ignore[arg-type]
