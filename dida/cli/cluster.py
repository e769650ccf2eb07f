"""Commands that change who belongs to a cluster: `invite`, `join`, `remove` and `leave`."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, NoReturn

import click
from msgspec import json

from dida.addresses import Address
from dida.cli import connection, founding, local
from dida.cli.down import stop_system
from dida.cli.layout import in_cluster
from dida.cli.output import emit, say, warn
from dida.cli.settings import REMEMBERED, given_flags, options_of, settings
from dida.cli.state import refuse_second_system, running_pid
from dida.client import membership
from dida.client.locate import FOLDER, MEMBERSHIP, of_profile, project_root
from dida.client.project import CONFIG
from dida.client.sockets import Connections
from dida.errors import BadRequest, DidaError, Forbidden, Unavailable, UserError, plain
from dida.protocols.clock import utc
from dida.security.client import Access, require_tls
from dida.security.files import replace_file
from dida.security.machine import Machine, MachineFolder
from dida.wire.cluster import ROLES, WITH_NODES, ClusterSettings, LeaveCluster, RemoveMember, Role
from dida.wire.messages import Ok, Ping, Request, expect_ok
from dida.wire.runs import Drain
from dida.wire.settings import parse_duration

TOKEN = "DIDA_JOIN_TOKEN"  # noqa: S105 - the name of a variable
LONGEST = 365 * 86_400
"""The longest life of an invitation, in seconds."""
DRAIN = 130.0
"""Seconds for the reply to `drain`."""
ONE_SERVER_LESS = "the storage needs a majority of the listed servers: invite a server that joins as {}"


def _membership() -> tuple[MachineFolder, Machine]:
    """Return the membership of the project here, or else that of the user."""
    root = project_root(Path.cwd())
    for parent in filter(None, (root and root / FOLDER, connection.PROFILE.expanduser().parent)):
        if (machine := (folder := MachineFolder(parent / MEMBERSHIP)).read()) is not None:
            return folder, machine
    raise UserError(f"this machine is in no cluster: add [cluster] to {CONFIG} and run dida up, or run dida join")


@click.command()
@click.option("--role", type=click.Choice(ROLES), required=True, help="server or worker, or the role of a client")
@click.option("--expires", default="1h", show_default=True, help="how long the token is valid, as in 10m or 2d")
@connection.with_form
def invite(role: Role, expires: str, form: str) -> None:
    """Print the command with which a machine joins this cluster.

    Run it on a server. Until it expires, the token admits any number of machines. -o value prints only the token.
    """
    require_tls()
    from dida.security.registrar import REMOVED, Registrar

    folder, machine = _membership()
    if machine.role != "server":
        raise Forbidden(f"only a server can invite: run this on one of {', '.join(machine.settings.servers)}")
    if machine.removed:
        raise Forbidden(f"{machine.name} {REMOVED}")
    if not 1 <= (seconds := parse_duration(expires, "--expires")) <= LONGEST:
        raise UserError("invalid --expires: choose a time from 1s to 365d")
    token = Registrar(folder).invite(role, until := utc() + timedelta(seconds=seconds))
    server = Address(machine.name, machine.settings.ports.pcs)
    found = {"server": str(server), "token": token, "role": role, "expires": until.isoformat(timespec="seconds")}
    emit(form, found, lambda page: [f"dida join {server} {token}"], [token])
    if running_pid(folder.path.parent) is None:
        warn(f"{machine.name} is not running: start it with dida up before a machine joins")


@click.command()
@click.argument("server", metavar="HOST:PORT")
@click.argument("token", required=False, envvar=TOKEN)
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
    from dida.security.invitations import Invitation

    flags, address, folder = given_flags(given), Address.parse(server), Path(FOLDER).absolute()
    own = MachineFolder(folder / MEMBERSHIP)
    member = None if (known := own.read()) is None or known.removed else known
    if not token and member is None:
        raise UserError(f"the token is missing: give it after {server}, or in {TOKEN}")
    invitation = Invitation.parse(token) if token else None
    if invitation is not None and role not in (None, invitation.role):
        raise Forbidden(f"the token is for the role {invitation.role}: get one with dida invite --role {role}")
    if token and invitation is not None and invitation.role not in WITH_NODES:
        if for_nodes := [*(name for name in flags if name != "host"), *["detach"] * detach]:
            what = f"--{for_nodes[0].replace('_', '-')} needs a token for a server or a worker"
            raise Forbidden(f"{what}, but this one is for the role {invitation.role}: see dida invite --role")
        _join_as_client(address, token, flags)
        return
    refuse_second_system(folder)
    if member is not None and invitation is not None:
        if not invitation.is_for((own.path / "ca.pem").read_bytes()) or invitation.role != member.role:
            raise UserError(f"this directory is the {member.role} {member.name} of a cluster: run dida leave first")
        member = None if _is_removed(own, address) else member
    if member is None:
        assert token and invitation is not None
        _join_with_nodes(own, address, token, invitation.role, flags)
    _become_up(flags, detach)


def _is_removed(folder: MachineFolder, server: Address) -> bool:
    """Return True if the cluster has removed the machine while it was off."""
    try:
        membership.renew(folder)
        membership.RosterSync(folder, server).pull()
    except DidaError as problem:
        return isinstance(problem, membership.Removed)
    return False


def _join_with_nodes(folder: MachineFolder, server: Address, token: str, role: Role, flags: Mapping[str, Any]) -> None:
    said = membership.introduction_of(server, token)
    name = founding.own_name(flags.get("host"), said.servers)
    address = founding.listening_address(name, said.servers)
    project = settings(flags, defaults={"worker-nodes": said.workers})
    options_of(project, Path.cwd(), in_cluster=True)
    if project.cluster is not None and founding.settings_of(project).servers != said.servers:
        raise UserError(f"{CONFIG} [cluster]: the cluster's servers are {', '.join(said.servers)}: list the same")
    if role == "server":
        founding.check_data_of_joiner(Path(project.data or ""), said.authority)
    if (role == "server") == (name in said.servers):  # else the server says what is wrong
        cluster = ClusterSettings(said.servers, said.ports, 0)
        founding.check_ports(in_cluster(cluster, name, role, project.worker_nodes), address)
    with _replacing(folder) as new:
        membership.join(new, server, token, name, project.worker_nodes, said.authority)
        new.change(flags={name: value for name, value in flags.items() if name in REMEMBERED})
    say(f"joined   as the {role} {name}")


@contextmanager
def _replacing(folder: MachineFolder) -> Iterator[MachineFolder]:
    """Yield an empty directory, which takes the place of `folder` unless there is an error."""
    new = folder.path.with_name(f"{folder.path.name}.new")
    made = [each for each in new.parents if not each.exists()]
    shutil.rmtree(new, ignore_errors=True)
    try:
        yield MachineFolder(new)
    except BaseException:
        shutil.rmtree(new, ignore_errors=True)
        for each in made:
            with suppress(OSError):
                each.rmdir()
        raise
    shutil.rmtree(folder.path, ignore_errors=True)
    new.rename(folder.path)


def _become_up(flags: Mapping[str, Any], detach: bool) -> NoReturn:
    """Replace this process with `dida up`, whose command line and environment do not have the token."""
    words = ["--detach"] * detach
    for name, value in flags.items():
        words += [f"--{name.replace('_', '-')}={each}" for each in (value if isinstance(value, tuple) else [value])]
    os.environ.pop(TOKEN, None)
    sys.stdout.flush()
    os.execv(sys.executable, [sys.executable, "-m", "dida.cli.main", "up", *words])  # noqa: S606


def _join_as_client(server: Address, token: str, flags: Mapping[str, Any]) -> None:
    said = membership.introduction_of(server, token)
    if str(flags.get("host", "")).lower() in said.servers:
        raise Forbidden(f"{flags['host']} is a server, but the token is for a client: see dida invite --role server")
    profile = connection.PROFILE.expanduser()
    folder = MachineFolder(profile.parent / MEMBERSHIP)
    if (earlier := folder.read()) and not earlier.removed and (folder.path / "ca.pem").read_text() != said.authority:
        how = f"run dida leave first, or remove {folder.path} if that cluster is gone"
        raise UserError(f"you are a member of the cluster of {earlier.settings.servers[0]}: {how}")
    with _replacing(folder) as new:
        machine = membership.join(new, server, token, founding.own_name(flags.get("host"), ()), 0, said.authority)
    if earlier is None and profile.exists():
        say(f"your earlier profile is now {profile.replace(profile.with_suffix('.toml.old'))}")
    lines = {"url": machine.entry_points(), "tls": f"{MEMBERSHIP}/{machine.client_id}.pem"}
    replace_file(profile, b"".join(b"%s = %s\n" % (key.encode(), json.encode(value)) for key, value in lines.items()))
    say(f"joined as {machine.name}, with the role {machine.role}: the profile is in {profile.parent}")


def _ask_servers(folder: MachineFolder, request: Request, but: str = "") -> dict[str, Ok | DidaError]:
    """Send a request to all servers at once, and return each one's reply or error."""
    machine = folder.machine
    servers = [address for _, address in machine.settings.on_servers("pcs") if address.host != but]
    access = Access.given(folder.certificate(machine.client_id))
    with closing(Connections(membership.renewing(access))) as connections, ThreadPoolExecutor(9) as threads:

        def ask(server: Address) -> Ok | DidaError:
            try:
                return expect_ok(connections.ask(server, request, membership.TIMEOUT))
            except DidaError as problem:
                return problem

        return dict(zip((each.host for each in servers), threads.map(ask, servers), strict=True))


def _one_success(replies: Mapping[str, Ok | DidaError]) -> Ok:
    """Return a reply that is `ok`, or raise the error that says most."""
    for reply in sorted(replies.values(), key=lambda it: (not isinstance(it, Ok), isinstance(it, Unavailable))):
        if isinstance(reply, Ok):
            return reply
        raise Unavailable(f"no server answers: {plain(reply)}") if isinstance(reply, Unavailable) else reply
    raise BadRequest("the cluster has no other server")


@click.command()
@click.argument("name")
def remove(name: str) -> None:
    """Revoke the keys of a machine or client.

    Every node refuses them within seconds, on open connections too.
    """
    folder, machine = _membership()
    if (name := name.lower()) == machine.name:
        raise UserError(f"{name} is this machine: run dida leave, or remove it from another one")
    replies = _ask_servers(folder, RemoveMember(name), but=name)
    roles = _one_success(replies).object["roles"]
    say(f"removed {name} ({', '.join(roles)})")
    if silent := [server for server, reply in replies.items() if isinstance(reply, Unavailable)]:
        warn(f"{', '.join(silent)} did not answer, and will learn of it from another server")
    if "server" in roles:
        warn(ONE_SERVER_LESS.format(name))
        warn(f"{name} still has the cluster's CA key: if somebody else has that machine, move to a new cluster")


@click.command()
def leave() -> None:
    """Take this machine out of its cluster.

    Its workers finish their steps, its nodes stop, and its key is revoked. The data directory stays.
    """
    folder, machine = _membership()
    other = machine.name if machine.role == "server" else ""
    if not machine.removed:
        with suppress(Forbidden):  # it has been removed meanwhile
            _one_success(_ask_servers(folder, Ping(), but=other))
    if machine.role in WITH_NODES and running_pid(folder.path.parent) is not None:
        _drain(folder)
        stop_system(folder.path.parent)
    if not machine.removed:
        with suppress(Forbidden):
            _one_success(_ask_servers(folder, LeaveCluster(), but=other))
    profile = connection.PROFILE.expanduser()
    if (saved := of_profile(profile)) is not None and Path(saved.tls).parent == folder.path:
        profile.unlink()
    shutil.rmtree(folder.path)
    say(f"{machine.name} has left the cluster")
    if other:
        warn(ONE_SERVER_LESS.format(other))


def _drain(folder: MachineFolder) -> None:
    machine = folder.machine
    nodes = machine.settings.nodes_of(machine.name, machine.role, machine.workers)
    say("waiting for this machine's workers to finish their steps")
    with closing(Connections(Access.given(folder.certificate(machine.client_id)))) as connections:

        def drain(address: Address) -> None:
            with suppress(DidaError):  # it is not running
                connections.ask(address, Drain(deadline=DRAIN), DRAIN)

        with ThreadPoolExecutor(100) as threads:
            list(threads.map(drain, [address for role, _, address in nodes if role == "worker"]))
