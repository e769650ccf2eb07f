"""The suites with TLS and permissions: `make secured`, or `TESTS_TLS=1 pytest …`.

Every node process gets a certificate, and every raw connection of a test is that of a puppetmaster, which may do all.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable
from functools import cache
from pathlib import Path
from tempfile import mkdtemp

from dida.process.clock import utc
from dida.protocols.connections import tls
from dida.protocols.security.client import Access
from dida.protocols.security.identity import Identity

SECURED = os.environ.get("TESTS_TLS", "") not in ("", "0")
NAMED = {
    "storage": [f"s{number}" for number in range(1, 10)],
    "worker": [f"w{number}" for number in range(1, 10)],
    "scheduler": ["sc", "sc1", "sc2"],
    "http": ["g1", "h1"],
    "pcs": ["pcs"],
    "puppetmaster": ["puppetmaster"],
}
"""Nodes that others than the tests start."""


def begin() -> None:
    """Make an authority for this run of the tests; all processes that it starts use it."""
    from dida.protocols.security.authority import create
    from dida.protocols.security.credentials import Credentials

    folder = Path(mkdtemp(prefix="dida-tls-"))
    create(folder, "dida", utc())
    os.environ["DIDA_TLS"] = str(folder / "puppetmaster.pem")
    for kind, ids in NAMED.items():
        for id in ids:
            known(kind, id)
    tls.use(Credentials(folder, "puppetmaster"))


def known(kind: str, id: str) -> None:
    """Issue the certificate of a node, unless it has one."""
    from dida.protocols.security.authority import LOOPBACK_HOSTS, issue

    folder = Path(os.environ["DIDA_TLS"]).parent
    if not (folder / f"{id}.pem").exists():
        issue(folder, Identity("dida", kind, id), utc(), (*LOOPBACK_HOSTS, "127.0.0.2", "127.0.0.3"))


def prepare(command: str, options: Iterable[str]) -> None:
    """Give a node process that is about to start a certificate."""
    words = [word for option in options for word in option.split("=", 1)]
    if SECURED and "--id" in words:
        known(command.removeprefix("dida-"), words[words.index("--id") + 1])


def secured(plain: socket.socket, host: str) -> socket.socket:
    """Return a connection as a puppetmaster has it."""
    return _context().wrap_socket(plain, server_hostname=host) if SECURED else plain


@cache
def _context():  # type: ignore[no-untyped-def]
    context = Access.given().context
    assert context is not None
    return context
