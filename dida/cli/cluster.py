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

from dida import decoding
from dida.addresses import Address
from dida.cli import connection, local
from dida.cli.join_token import cleaned
from dida.cli.output import CONSOLE, emit, say, warn
from dida.client import membership
from dida.client.sockets import Connections
from dida.cluster.folder import Machine, MachineFolder
from dida.errors import (
    BadRequest,
    DidaError,
    Forbidden,
    TimedOut,
    Unavailable,
    UnknownVerb,
    UserError,
    plain,
)
from dida.project.config import CONFIG
from dida.project.locate import FOLDER, MEMBERSHIP, of_profile, project_root
from dida.project.state import refuse_second_system, running_pid
from dida.protocols.clock import utc
from dida.security.client import Access, require_tls
from dida.security.files import replace_file
from dida.supervisor import founding
from dida.supervisor.generations import must_rejoin, on_joined
from dida.supervisor.layout import in_cluster
from dida.supervisor.settings import REMEMBERED, given_flags, options_of, settings
from dida.supervisor.stopping import stop_system
from dida.supervisor.unfinished_join import joining
from dida.wire.cluster import ROLES, WITH_NODES, ClusterSettings, LeaveCluster, RemoveMember, Role, UnlistServer
from dida.wire.messages import Ok, Ping, Request, System, expect_ok
from dida.wire.runs import Drain
from dida.wire.servers import ServerList
from dida.wire.settings import parse_duration

TOKEN = "DIDA_JOIN_TOKEN"  # noqa: S105 - the name of a variable
LONGEST = 365 * 86_400
"""The longest life of an invitation, in seconds."""
DRAIN = 130.0
"""Seconds for the reply to `drain`."""
TWO_SERVERS = "two servers tolerate no loss, since the cluster stops when either one does: add a third"


def _membership() -> tuple[MachineFolder, Machine]:
    """Return the membership of the project here, or else that of the user."""
    root = project_root(Path.cwd())
    for parent in filter(None, (root and root / FOLDER, connection.profile_path().parent)):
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
    from dida.cluster.registrar import REMOVED, Registrar

    folder, machine = _membership()
    if machine.role != "server":
        raise Forbidden(f"only a server can invite: run this on one of {', '.join(machine.settings.servers)}")
    if machine.removed or machine.is_unlisted:
        raise Forbidden(f"{machine.name} {REMOVED}")
    if not 1 <= (seconds := parse_duration(expires, "--expires")) <= LONGEST:
        raise UserError("invalid --expires: choose a time from 1s to 365d")
    token = Registrar(folder).invite(role, until := utc() + timedelta(seconds=seconds))
    server = Address(machine.name, machine.settings.ports.pcs)
    found = {"server": str(server), "token": token, "role": role, "expires": until.isoformat(timespec="seconds")}
    emit(form, found, lambda page: [f"dida join {server} {token}"], [token])
    if running_pid(folder.path.parent) is None:
        warn(f"{machine.name} is not running: start it with dida up before a machine joins")


@click.command(context_settings={"allow_extra_args": True})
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
    from dida.cluster.invitations import Invitation

    token = cleaned("".join([token or "", *click.get_current_context().args]))  # a shell splits it at a line break
    flags, address, folder = given_flags(given), Address.parse(server), Path(FOLDER).absolute()
    own = MachineFolder(folder / MEMBERSHIP)
    member = None if (known := own.read()) is None or known.removed or known.is_unlisted else known
    client = MachineFolder(connection.profile_path().parent / MEMBERSHIP)
    if not (token or flags or detach or role) and known is None and client.read() is not None:
        membership.learn_servers(client, address)
        say(f"the servers are {', '.join(client.machine.settings.servers)}")
        return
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
            how = f"run dida leave first, or remove {own.path} if that cluster is gone"
            raise UserError(f"this directory is the {member.role} {member.name} of a cluster: {how}")
        member = None if must_rejoin(own, address) or _is_removed(own, address) else member
    elif member is not None and address.host not in member.settings.servers:
        with suppress(DidaError):  # the machine must also start while that server is off
            membership.learn_servers(own, address)
    if member is None:
        assert token and invitation is not None
        with joining(folder):
            _join_with_nodes(own, address, token, invitation.role, flags)
    _become_up(flags, detach)


def _is_removed(folder: MachineFolder, server: Address) -> bool:
    """Return True if the cluster has removed the machine while it was off."""
    try:
        membership.renew(folder, server=server)
        membership.RosterSync(folder, server).pull()
    except DidaError as problem:
        return isinstance(problem, membership.Removed)
    return folder.machine.is_unlisted


def _join_with_nodes(folder: MachineFolder, server: Address, token: str, role: Role, flags: Mapping[str, Any]) -> None:
    said = membership.introduction_of(server, token)
    name = founding.own_name(flags.get("host"), said.servers)
    address = founding.listening_address(name, said.servers)
    project = settings(flags, defaults={"worker-nodes": said.workers})
    options_of(project, Path.cwd(), in_cluster=True)
    if project.cluster is not None:
        founding.settings_of(project)
    if role == "server":
        founding.check_data_of_joiner(Path(project.data or ""), said.authority)
    is_new_server = role == "server" and name not in said.servers
    if role == "server" or name not in said.servers:  # else the server says what is wrong
        cluster = ClusterSettings(said.servers, said.ports, 0, numbered=said.numbered)
        founding.check_ports(in_cluster(cluster, name, role, project.worker_nodes), address)
    with _replacing(folder) as new:
        machine = membership.join(new, server, token, name, project.worker_nodes, said.authority)
        with membership.finishing_join():
            if is_new_server:
                founding.set_old_records_aside(Path(project.data or ""), folder.path.parent)
            on_joined(new, folder, server, Path(project.data or ""))
            new.change(flags={name: value for name, value in flags.items() if name in REMEMBERED})
    say(f"joined   as the {role} {name}")
    joined = {each.name for each in folder.roster().active().values() if each.role == "server"}
    if role == "server" and len(joined.intersection(machine.settings.servers)) == 2:
        warn(TWO_SERVERS)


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
    profile = connection.profile_path()
    if str(profile).startswith("~"):
        raise UserError("this user has no home directory to keep the profile in: set HOME")
    said = membership.introduction_of(server, token)
    if str(flags.get("host", "")).lower() in said.servers:
        raise Forbidden(f"{flags['host']} is a server, but the token is for a client: see dida invite --role server")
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
    request = membership.with_time_for_change(request)
    access = Access.given(folder.certificate(machine.client_id))
    with closing(Connections(membership.renewing(access))) as connections, ThreadPoolExecutor(9) as threads:

        def ask(server: Address) -> Ok | DidaError:
            try:
                connections.ask(server, Ping(), membership.TIMEOUT)  # a hung server gets less time than a change
                return expect_ok(connections.ask(server, request, membership.LIST_TIMEOUT))
            except DidaError as problem:
                return problem

        return dict(zip((each.host for each in servers), threads.map(ask, servers), strict=True))


def _one_success(replies: Mapping[str, Ok | DidaError]) -> Ok:
    """Return a reply that is `ok`, or raise the error that says most."""
    problems = []
    for reply in replies.values():
        if isinstance(reply, Ok):
            return reply
        problems.append(reply)
    if not problems:
        raise BadRequest("the cluster has no other server, so its majority needs this one: stop it with dida down")
    problem = min(problems, key=lambda each: (_is_silence(each), isinstance(each, Unavailable)))
    if _is_silence(problem):
        advice = "start a majority of the servers, or see dida recover if they are lost"
        raise Unavailable(f"no server answers ({plain(problem)}): {advice}")
    raise problem


def _is_silence(reply: Ok | DidaError) -> bool:
    return isinstance(reply, TimedOut) or (isinstance(reply, Unavailable) and not reply.from_code)


def _unlist(folder: MachineFolder, name: str) -> None:
    """Have a server taken out of the view and the list. Raises DidaError if the cluster cannot do without it."""
    try:
        reply = _one_success(_ask_servers(folder, UnlistServer(name), but=name))
    except UnknownVerb:
        raise BadRequest("the servers cannot change until every machine is upgraded: upgrade them first") from None
    servers = decoding.convert(reply.object["servers"], ServerList)
    folder.learn(servers)
    if len(servers.names) == 2:
        warn(TWO_SERVERS)


def _refresh_servers(folder: MachineFolder) -> None:
    """Bring the machine's list up to date, so that a request reaches the servers that have been added."""
    for reply in _ask_servers(folder, System()).values():
        if isinstance(reply, Ok) and "servers" in reply.object:
            folder.learn(decoding.convert(reply.object["servers"], ServerList))


@click.command()
@click.argument("name")
def remove(name: str) -> None:
    """Take a machine or client out of the cluster.

    Every node refuses its keys within seconds, on open connections too. A server that the majority needs is refused.
    """
    folder, machine = _membership()
    if (name := name.lower()) == machine.name:
        raise UserError(f"{name} is this machine: run dida leave, or remove it from another one")
    _refresh_servers(folder)
    if name in folder.machine.settings.servers:
        _unlist(folder, name)
    replies = _ask_servers(folder, RemoveMember(name), but=name)
    roles = _one_success(replies).object["roles"]
    say(f"removed {name} ({', '.join(roles) or 'a server that had not joined'})")
    if silent := [server for server, reply in replies.items() if _is_silence(reply)]:
        warn(f"{', '.join(silent)} did not answer, and will learn of it from another server")
    if "server" in roles:
        advice = "if you do not trust that machine, back up to DEST and run dida recover --new-cluster DEST"
        warn(f"{name} still has the cluster's CA key: {advice}")
    elif "admin" in roles:
        warn(f"a backup that {name} has made may have the CA key: if it was stolen, see dida recover --new-cluster")


@click.command()
def leave() -> None:
    """Take this machine out of its cluster.

    Its workers finish their steps, its nodes stop, and its key is revoked. The data directory stays. A server that the
    majority needs is refused.
    """
    folder, machine = _membership()
    other = machine.name if machine.role == "server" else ""
    if not machine.removed:
        with suppress(Forbidden):  # it has been removed meanwhile
            if machine.role == "server":
                _unlist(folder, machine.name)
            else:
                _one_success(_ask_servers(folder, Ping()))
    if machine.role in WITH_NODES and running_pid(folder.path.parent) is not None:
        _drain(folder)
        stop_system(folder.path.parent, CONSOLE)
    if not machine.removed:
        with suppress(Forbidden):
            try:
                _one_success(_ask_servers(folder, LeaveCluster(), but=other))
            except Unavailable:  # revoking the key may have cut the connection before the reply
                _one_success(_ask_servers(folder, LeaveCluster(), but=other))
    profile = connection.profile_path()
    if (saved := of_profile(profile)) is not None and Path(saved.tls).parent == folder.path:
        profile.unlink()
    shutil.rmtree(folder.path)
    say(f"{machine.name} has left the cluster")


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
