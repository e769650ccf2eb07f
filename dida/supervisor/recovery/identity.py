"""Creates a recovered machine's keys, under the cluster's old CA if its key is known, or else under a new CA."""

from __future__ import annotations

from pathlib import Path

from dida.base.file_modes import PRIVATE_DIRECTORY
from dida.base.ownership import make_directory
from dida.machine.cluster.folder import TOKENS, MachineFolder
from dida.machine.cluster.generations import Generations
from dida.machine.project.files import StateFolder
from dida.process.clock import utc
from dida.protocols.security.files import write
from dida.protocols.wire.backups import Generation, Secrets, Setup
from dida.protocols.wire.cluster import Roster
from dida.supervisor import founding
from dida.supervisor.recovery.settings import Target
from dida.supervisor.reporter import Reporter


def create(folder: Path, data: Path, target: Target, setup: Setup, secrets: Secrets | None, new: Generation) -> int:
    """Write the recovered machine's keys and cluster membership into `folder`. Return its server number.

    `folder` is a staging directory, whose contents are later moved into `.dida`. In a cluster, the directory `data` is
    also marked as belonging to that cluster.
    """
    if target.cluster is None:
        Generations(folder).adopt(new)
        if setup.authority:
            make_directory(StateFolder(folder).tls, PRIVATE_DIRECTORY)  # dida up creates an authority if this has none
        if secrets is not None:
            _write_authority(StateFolder(folder).tls, setup, secrets)
            if secrets.roster.tokens:
                write(
                    StateFolder(folder).tls / TOKENS,
                    "".join(f"{line}\n" for line in secrets.roster.tokens).encode(),
                    0o600,
                )
        return 1
    from dida.machine.cluster import registrar

    membership = MachineFolder(StateFolder(folder).membership)
    settings = target.cluster.with_only_server(target.name, new.rank)
    if secrets is not None:
        make_directory(membership.path, PRIVATE_DIRECTORY)
        _write_authority(membership.path, setup, secrets)
        servers = {key: False for key, it in secrets.roster.members.items() if it.role == "server"}
        roster = secrets.roster.merged(Roster(removed=servers))
        registrar.enrol_first(membership, target.name, settings, target.project.all_workers, utc(), roster)
    else:
        registrar.found(membership, target.name, settings, target.project.all_workers, utc())
    earlier = MachineFolder(StateFolder(folder.parent).membership).read()
    membership.change(flags=earlier.flags if earlier else {})
    Generations(membership.path).begin(new)
    founding.mark(data, membership)
    return settings.server_list.number_of(target.name)


def _write_authority(folder: Path, setup: Setup, secrets: Secrets) -> None:
    from dida.protocols.security import ca_renewal

    write(folder / "ca.pem", setup.authority.encode())
    write(folder / "ca.key", secrets.authority_key.encode(), 0o600)
    if ca_renewal.is_due(folder, utc()):  # an old backup may have a certificate with which no node could start
        ca_renewal.renew(folder)


def describe(target: Target, setup: Setup, secrets: Secrets | None, reporter: Reporter) -> None:
    """Say who has access to the recovered system."""
    if secrets is None:
        if setup.authority:
            reporter.say(
                "keys     there is a new authority: every machine and client must join again, and needs new tokens"
            )
        return
    members = sorted(f"{it.name} ({it.role})" for it in secrets.roster.active().values() if it.role != "server")
    lines = (line.split() for line, is_valid in secrets.roster.tokens.items() if is_valid)
    tokens = sorted(f"{name} ({role})" for _, role, name, _ in lines)
    if setup.cluster is not None:
        reporter.say(f"members  {', '.join([f'{target.name} (server)', *members])}")
    where = f"; they are in .dida/tls/{TOKENS}" if tokens and setup.cluster is None else ""
    reporter.say(f"tokens   {', '.join(tokens) or 'none'}{where}")
    reporter.say("         repeat any later revocation, with dida remove or dida token revoke")
    if setup.cluster is not None and target.name not in setup.cluster.servers:
        known = ", ".join(setup.cluster.servers)
        how = f"run dida join {target.name}:{setup.cluster.ports.pcs} on each, or add a server under such a name"
        reporter.warn(f"the members look for the cluster at {known}: {how}")
