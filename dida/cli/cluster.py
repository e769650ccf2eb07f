"""Commands that change who belongs to a cluster: `invite`, `join`, `remove` and `leave`."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import click

from dida.base.addresses import Address
from dida.base.platforms import require_posix
from dida.cli import connection, local
from dida.cli.join_token import cleaned
from dida.cli.output import CONSOLE, emit, say, warn
from dida.client.connections import membership
from dida.errors import Forbidden, UserError
from dida.machine.cluster.folder import MachineFolder
from dida.machine.cluster.standing import Action, no_cluster_error
from dida.machine.project.files import FOLDER, StateFolder
from dida.machine.project.locate import project_root
from dida.machine.project.state import running_pid
from dida.process.clock import utc
from dida.protocols.security.client import require_tls
from dida.protocols.security.variables import drop_secret, secret_from
from dida.protocols.wire.cluster import ROLES, WITH_NODES, Role
from dida.protocols.wire.settings import parse_duration
from dida.supervisor.settings import given_flags

TOKEN = "DIDA_JOIN_TOKEN"  # noqa: S105 - the name of a variable
MAX_INVITATION_SECONDS = 365 * 86_400
"""The longest time for which an invitation can be valid, in seconds."""


def _membership() -> MachineFolder:
    """Return the folder that records this machine's cluster membership.

    The project's folder is preferred to the user's. If neither records a membership, the project's folder is returned.
    """
    root = project_root(Path.cwd()) or Path.cwd()
    own = MachineFolder(StateFolder(root / FOLDER).membership)
    return own if own.read() is not None or _client_membership().read() is None else _client_membership()


def _client_membership() -> MachineFolder:
    return MachineFolder(StateFolder(connection.profile_path().parent).membership)


@click.command()
@click.option("--role", type=click.Choice(ROLES), required=True, help="server or worker, or the role of a client")
@click.option("--expires", default="1h", show_default=True, help="how long the token is valid, as in 10m or 2d")
@connection.with_form
def invite(role: Role, expires: str, form: str) -> None:
    """Print the command with which a machine joins this cluster.

    Run it on a server. Until it expires, the token admits any number of machines. -o value prints only the token.
    """
    require_tls()
    from dida.machine.cluster.registrar import Registrar
    from dida.supervisor import facts

    folder = _membership()
    facts.require(folder.path.parent, Action.INVITE)
    machine = folder.machine
    if not 1 <= (seconds := parse_duration(expires, "--expires")) <= MAX_INVITATION_SECONDS:
        raise UserError("invalid --expires: choose a time from 1s to 365d")
    token = Registrar(folder).invite(role, until := utc() + timedelta(seconds=seconds))
    server = Address(machine.name, machine.settings.ports.pcs)
    found = {"server": str(server), "token": token, "role": role, "expires": until.isoformat(timespec="seconds")}
    emit(form, found, lambda page: [f"dida join {server} {token}"], [token])
    if running_pid(folder.path.parent) is None:
        warn(f"{machine.name} is not running: start it with dida up before a machine joins")


@click.command(context_settings={"allow_extra_args": True})
@click.argument("server", metavar="HOST:PORT")
@click.argument("token", required=False)
@local.host
@local.label
@local.worker_nodes
@local.data
@click.option("--role", type=click.Choice(ROLES), help="fail unless the token is for this role")
@local.detach
def join(server: str, token: str | None, role: Role | None, detach: bool, **given: Any) -> None:
    """Join a cluster with the line that dida invite has printed.

    A server or worker then starts its nodes, and plain dida up does so from then on. A client saves the cluster's
    addresses and a certificate in ~/.config/dida. TOKEN can also come from DIDA_JOIN_TOKEN.
    """
    require_tls()
    from dida.machine.cluster.invitations import Invitation
    from dida.supervisor import joining
    from dida.supervisor.call_back import retry_until_reached

    rest = click.get_current_context().args  # a shell splits the token at a line break
    token = cleaned("".join([token or secret_from(TOKEN), *rest]))
    flags = given_flags(given)
    address = Address.parse(server)
    folder = Path(FOLDER).absolute()
    if not (token or flags or detach or role) and MachineFolder(StateFolder(folder).membership).read() is None:
        client = _client_membership()
        if client.read() is not None:
            membership.learn_servers(client, address)
            say(f"the servers are {', '.join(client.machine.settings.servers)}")
            return
    invited = Invitation.parse(token).role if token else None
    if invited is not None and role not in (None, invited):
        raise Forbidden(f"the token is for the role {invited}: get one with dida invite --role {role}")
    if invited is None or invited in WITH_NODES:
        require_posix("a server or a worker")
        retry_until_reached(partial(joining.join_with_nodes, folder, address, token, flags, CONSOLE), CONSOLE)
        _become_up(flags, detach)
    for_nodes = [*(name for name in flags if name != "host"), *["detach"] * detach]
    if for_nodes:
        what = f"--{for_nodes[0].replace('_', '-')} needs a token for a server or a worker"
        raise Forbidden(f"{what}, but this one is for the role {invited}: see dida invite --role")
    joining.join_as_client(connection.profile_path(), address, token, flags, CONSOLE)


def _become_up(flags: Mapping[str, Any], detach: bool) -> NoReturn:
    """Replace this process with `dida up`, without passing on the join token."""
    words = ["--detach"] * detach
    for name, value in flags.items():
        words += [f"--{name.replace('_', '-')}={each}" for each in (value if isinstance(value, tuple) else [value])]
    drop_secret(TOKEN)
    sys.stdout.flush()
    os.execv(sys.executable, [sys.executable, "-m", "dida.cli.main", "up", *words])  # noqa: S606


@click.command()
@click.argument("name")
def remove(name: str) -> None:
    """Take a machine or client out of the cluster.

    Every node refuses its keys within seconds, on open connections too. A server cannot be removed if the cluster needs
    it for a majority.
    """
    from dida.supervisor import leaving

    folder = _membership()
    if folder.read() is None:
        raise no_cluster_error()
    leaving.remove(folder, name.lower(), leaving.AdminPeers(folder), CONSOLE)


@click.command()
def leave() -> None:
    """Take this machine out of its cluster.

    Its workers finish their steps, its nodes stop, and its key is revoked. The data directory stays. A server cannot
    leave if the cluster needs it for a majority.
    """
    from dida.supervisor import leaving

    folder = _membership()
    leaving.leave(folder, connection.profile_path(), leaving.AdminPeers(folder), CONSOLE)
