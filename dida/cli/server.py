"""`dida server`: runs one server of a cluster whose processes a container platform starts."""

from __future__ import annotations

import signal
from contextlib import closing, suppress
from pathlib import Path

import click

from dida.cli.join_token import cleaned
from dida.cli.output import CONSOLE
from dida.machine.project.files import FOLDER
from dida.protocols.security.client import require_tls
from dida.protocols.security.variables import drop_secret, take_secret
from dida.supervisor.stopping import interrupt

CLIENT_TOKENS = ("DIDA_TOKEN", "DIDA_WORKER_TOKEN", "DIDA_RUNNER_TOKEN", "DIDA_ADMIN_TOKEN")
"""The environment variables with tokens that a server removes, so that its nodes do not inherit them.

They are set if the server was given the whole of `dida.env`.
"""


@click.command()
def server() -> None:
    """Run one server of a cluster, as in a container.

    Give every server the same DIDA_SERVERS (their host names, separated by commas) and DIDA_SERVER_SECRET (from dida
    secrets). The servers create or join the cluster by themselves, and run no workers. DIDA_HOST says which server this
    is.

    State is kept in the working directory. Port 10001 answers /healthz and /readyz.
    """
    with suppress(KeyboardInterrupt):
        signal.signal(signal.SIGTERM, interrupt)
        try:
            _serve()
        finally:
            signal.signal(signal.SIGTERM, signal.SIG_IGN)


def _serve() -> None:
    require_tls()
    from dida.protocols.security.server_secret import VARIABLE, ServerSecret
    from dida.supervisor.foreground.terminal import Terminal
    from dida.supervisor.server.names import listed_servers
    from dida.supervisor.server.serving import serve

    servers = listed_servers()
    secret = ServerSecret(take_secret(VARIABLE))
    invitation = cleaned(take_secret("DIDA_JOIN_TOKEN"))
    for name in CLIENT_TOKENS:
        drop_secret(name)
    with closing(Terminal(CONSOLE)) as terminal:
        terminal.stop_blocking()
        serve(Path(FOLDER).absolute(), servers, secret, invitation, terminal)
