"""Makes this machine a member of a cluster, as a server, a worker machine or a client.

The new membership is built beside any old one, and replaces it at the end. Until then a marker keeps `dida up` from
starting a separate system in the directory.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

from msgspec import json

from dida.base import decoding
from dida.base.addresses import Address
from dida.base.ownership import make_directory
from dida.client.connections import membership
from dida.client.connections.sockets import Connection
from dida.errors import DidaError, Forbidden, UnknownOutcome, UserError
from dida.machine.cluster.folder import MachineFolder
from dida.machine.cluster.generations import Generations
from dida.machine.cluster.invitations import Invitation
from dida.machine.cluster.registrar import renew_request
from dida.machine.cluster.standing import Action
from dida.machine.project.files import StateFolder
from dida.machine.project.state import refuse_second_system
from dida.protocols.security.client import Access
from dida.protocols.security.files import replace_file, write
from dida.protocols.security.pinning import is_same_authority
from dida.protocols.wire.backups import ExchangeGeneration, Generation
from dida.protocols.wire.cluster import ClusterSettings, Role
from dida.protocols.wire.messages import expect_ok
from dida.storage.disk.folder import put_aside
from dida.supervisor import facts, founding
from dida.supervisor.call_back import answering
from dida.supervisor.generations import Exchange, node_folders
from dida.supervisor.layout import in_cluster
from dida.supervisor.reporter import Reporter
from dida.supervisor.settings import SAVED_FLAGS, SERVERS_FLAG, options_of, settings, worker_count


def join_with_nodes(
    folder: Path,
    server: Address,
    token: str,
    flags: Mapping[str, Any],
    reporter: Reporter,
    must_be_reached: bool = True,
) -> None:
    """Join a cluster as a server or a worker machine, unless this machine is a member already. Raises DidaError.

    `folder` is the project's `.dida`. No node is started. Without a `token`, an existing member tries to renew its
    certificates and update its list of servers, if `server` is new to it. If `must_be_reached` is False, the machine
    may join before the server can connect to it, unless it is a new server.
    """
    known = facts.require(folder, Action.JOIN if token else Action.JOIN_WITHOUT_TOKEN)
    refuse_second_system(folder)
    state = StateFolder(folder)
    own = MachineFolder(state.membership)
    if not token:
        if server.host not in known.servers:
            with suppress(DidaError):  # the machine must also start while that server is off
                membership.learn_servers(own, server)
        return
    invitation = Invitation.parse(token)
    if not _is_member(own, server, invitation):
        with _marked_as_joining(state):
            _enrol(own, server, token, invitation.role, flags, reporter, must_be_reached)


def join_as_client(profile: Path, server: Address, token: str, flags: Mapping[str, Any], reporter: Reporter) -> None:
    """Get a client's certificate, and save the cluster's addresses in the user's profile. Raises DidaError."""
    if str(profile).startswith("~"):
        raise UserError("this user has no home directory to keep the profile in: set HOME")
    said = membership.introduction_of(server, token)
    if str(flags.get("host", "")).lower() in said.servers:
        raise Forbidden(f"{flags['host']} is a server, but the token is for a client: see dida invite --role server")
    folder = MachineFolder(StateFolder(profile.parent).membership)
    if (earlier := folder.read()) and not earlier.removed and not is_same_authority(folder.authority(), said.authority):
        how = f"run dida leave first, or remove {folder.path} if that cluster is gone"
        raise UserError(f"you are a member of the cluster of {earlier.settings.servers[0]}: {how}")
    with _replacing(folder) as new:
        machine = membership.join(new, server, token, founding.own_name(flags.get("host"), ()), 0, said.authority)
    if earlier is None and profile.exists():
        reporter.say(f"your earlier profile is now {profile.replace(profile.with_suffix('.toml.old'))}")
    lines = {"url": machine.entry_points(), "tls": f"{folder.path.name}/{machine.client_id}.pem"}
    replace_file(profile, b"".join(b"%s = %s\n" % (key.encode(), json.encode(value)) for key, value in lines.items()))
    reporter.say(f"joined as {machine.name}, with the role {machine.role}: the profile is in {profile.parent}")


def _is_member(folder: MachineFolder, server: Address, invitation: Invitation) -> bool:
    """Return True if the machine is a valid member already. Raises UserError if it has another cluster or role."""
    machine = folder.read()
    if machine is None or machine.removed or machine.is_unlisted:
        return False
    if not invitation.is_for((folder.path / "ca.pem").read_bytes()) or invitation.role != machine.role:
        how = f"run dida leave first, or remove {folder.path} if that cluster is gone"
        raise UserError(f"this directory is the {machine.role} {machine.name} of a cluster: {how}")
    return not _must_rejoin(folder, server) and not _is_removed(folder, server)


@contextmanager
def _marked_as_joining(state: StateFolder) -> Iterator[None]:
    """Keep a `joining` marker in the project's `.dida` until the join succeeds.

    If the join is refused, the directory is left as it was.
    """
    had_folder = state.path.exists()
    had_marker = state.joining.exists()
    make_directory(state.path)
    write(state.joining, b"")
    try:
        yield
    except DidaError as problem:
        has_begun = isinstance(problem, UnknownOutcome) or problem.object.get("pending")
        if not had_marker and not has_begun:
            state.joining.unlink(missing_ok=True)
        if not had_folder:
            with suppress(OSError):
                state.path.rmdir()
        raise
    state.left.unlink(missing_ok=True)
    state.joining.unlink(missing_ok=True)


def _is_removed(folder: MachineFolder, server: Address) -> bool:
    """Return True if the cluster has removed the machine while it was off."""
    try:
        membership.renew(folder, server=server)
        membership.RosterSync(folder, server).pull()
    except DidaError as problem:
        return isinstance(problem, membership.Removed)
    return folder.machine.is_unlisted


def _enrol(
    folder: MachineFolder,
    server: Address,
    token: str,
    role: Role,
    flags: Mapping[str, Any],
    reporter: Reporter,
    must_be_reached: bool,
) -> None:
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
        founding.check_ports(in_cluster(cluster, name, role, worker_count(project, flags)), address)

    will_listen = role == "server" or (project.worker_nodes > 0 and name not in said.servers)
    is_called_back = will_listen and (must_be_reached or is_new_server)  # a new server counts towards the majority
    with _replacing(folder) as new:
        with answering(address, said.ports.for_call_back(role)) if is_called_back else nullcontext("") as nonce:
            machine = membership.join(new, server, token, name, project.all_workers, said.authority, nonce)
        with membership.finishing_join():
            if is_new_server:
                founding.set_old_records_aside(Path(project.data or ""), folder.path.parent, reporter)
            _adopt_generation(new, folder, server, Path(project.data or ""), reporter)
            new.change(flags={name: value for name, value in flags.items() if name in SAVED_FLAGS})

    reporter.say(f"joined   as the {role} {name}")
    joined = {each.name for each in folder.roster().active().values() if each.role == "server"}
    others_join_by_themselves = len(flags.get(SERVERS_FLAG, ())) > 2
    if role == "server" and not others_join_by_themselves and len(joined.intersection(machine.settings.servers)) == 2:
        reporter.warn(founding.TWO_SERVERS)


@contextmanager
def _replacing(folder: MachineFolder) -> Iterator[MachineFolder]:
    """Yield a new, empty membership folder, which replaces `folder` if the block succeeds."""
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


def _must_rejoin(folder: MachineFolder, server: Address) -> bool:
    """Return True if the cluster was recovered without this machine, which must therefore join again.

    That applies to a former server, and to a machine that joined after the backup was made. The result is False if
    `server` cannot be asked.
    """
    with suppress(DidaError):
        access = Access.by((folder.path / "ca.pem").read_text(), "")  # its own certificate may have expired
        with closing(Connection(server, access)) as connection:
            reply = expect_ok(connection.ask(ExchangeGeneration(), membership.TIMEOUT))
            theirs = decoding.convert(reply.object["highest"], Generation)
            if folder.machine.role == "server" or not theirs.number:
                return theirs.rank > Generations(folder.path).own().rank
            return bool(connection.ask(renew_request(folder, 0), membership.TIMEOUT).object.get("unknown"))
    return False


def _adopt_generation(new: MachineFolder, old: MachineFolder, server: Address, data: Path, reporter: Reporter) -> None:
    """Record on a newly joined machine which disaster recovery (generation) the cluster is in, according to `server`.

    If the machine is a server and has data from another generation, that data is moved aside.
    """
    with closing(membership.peers_of(new)) as peers:
        generation, _ = Exchange(new, peers).ask(server)
    if not generation.number and not generation.founding:
        return
    Generations(new.path).adopt(generation)
    if new.machine.role == "server" and Generations(old.path).own().rank != generation.rank:
        StateFolder(old.path.parent).last_data.unlink(missing_ok=True)  # or dida up warns of an unmounted disk
        for path in node_folders(data):
            reporter.say(f"kept     the data of an earlier generation as {put_aside(path, 'old')}")
