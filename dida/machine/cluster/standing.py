"""A machine's membership state (its *standing*) in a cluster, and what it may do in each state.

This module is pure. `dida.supervisor.facts` reads the facts from a machine's files. The rules cover only what the
machine knows by itself, so the servers can still refuse an action that is allowed here.

`next_step` has the rules by which `dida server` founds or joins a cluster. tests/models/test_founding_model.py shows
why each is needed.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from enum import Enum, auto
from typing import Literal

from attrs import frozen
from msgspec import Struct

from dida.base.addresses import entry_address
from dida.errors import DidaError, Forbidden, UserError
from dida.protocols.wire.backups import Generation
from dida.protocols.wire.cluster import Role, Roster
from dida.protocols.wire.servers import FOUNDING, ServerList

REMOVED = "has been removed from the cluster: join again with a new invitation"
NOT_LOCAL = "which is not the system of dida up --local"
_CREDENTIALS = ("DIDA_TOKEN", "DIDA_TOKEN_FILE", "DIDA_TOKENS", "DIDA_TLS")
_INVITE_AGAIN = "set DIDA_JOIN_TOKEN to a token from dida invite --role server"


class Standing(Enum):
    """The relation between a machine and a cluster."""

    ALONE = auto()
    """The machine is in no cluster."""
    EMPTY = auto()
    """The machine is named in DIDA_SERVERS, but its data volume has never been part of a cluster."""
    JOINING = auto()
    """A join was interrupted, so the cluster may or may not have admitted the machine."""
    MEMBER = auto()
    LEFT = auto()
    """The machine has left its cluster, and has no other system to run."""
    REMOVED = auto()
    """The cluster has revoked the machine's key, or has dropped the machine from its list of servers."""
    SUPERSEDED = auto()
    """The machine is a server, and has learned that the cluster was since recovered on another server."""
    BEHIND = auto()
    """The machine runs workers, and has not yet restarted them since the cluster's disaster recovery."""
    RECOVERING = auto()
    """A recovery was interrupted while it was moving directories."""


class Action(Enum):
    """What a command or the supervisor is about to do."""

    UP = auto()
    UP_LOCAL = auto()
    KEEP_RUNNING = auto()
    JOIN = auto()
    JOIN_WITHOUT_TOKEN = auto()
    INVITE = auto()
    LEAVE = auto()
    RECOVER_FROM_BACKUP = auto()
    RECOVER_FROM_SURVIVOR = auto()


@frozen(kw_only=True)
class Facts:
    """What a machine knows about itself."""

    role: Role | None = None
    """The role in which the machine has joined, or None if it has no membership."""
    name: str = ""
    servers: tuple[str, ...] = ()
    is_revoked: bool = False
    recovered_on: str | None = None
    """The server that performed a disaster recovery that this machine has not caught up with, or None."""
    is_recovering: bool = False
    join_marker: str = ""
    """The path of the marker file of an unfinished join. It is empty if there is no such file."""
    leave_marker: str = ""
    """The path of the marker file that `dida leave` writes. It is empty if there is no such file."""
    has_own_system: bool = False
    """True if a machine that has left its cluster has a standalone system to run. Other machines leave it False.

    It has one if the project has records from outside the cluster, or if the user asks for a temporary system.
    """
    listed: tuple[str, ...] = ()
    """The server names in DIDA_SERVERS. Only `dida server` sets this field, `founding` and `has_records`."""
    founding: str = ""
    has_records: bool = False
    has_cluster_data: bool = False
    """True if the data directory is marked as a cluster's, even though the membership may be gone."""


IN_CLUSTER = frozenset({Standing.MEMBER, Standing.BEHIND})
"""The standings in which the machine's key is valid, as far as the machine knows."""
_WITH_MEMBERSHIP = IN_CLUSTER | {Standing.REMOVED, Standing.SUPERSEDED}
_ALLOWED = {
    Action.UP: IN_CLUSTER | {Standing.ALONE},
    Action.UP_LOCAL: frozenset({Standing.ALONE, Standing.LEFT}),
    Action.KEEP_RUNNING: IN_CLUSTER | {Standing.ALONE},
    Action.JOIN: frozenset(Standing) - {Standing.RECOVERING},
    Action.JOIN_WITHOUT_TOKEN: IN_CLUSTER,
    Action.INVITE: IN_CLUSTER,
    Action.LEAVE: _WITH_MEMBERSHIP,
    Action.RECOVER_FROM_BACKUP: frozenset(Standing),
    Action.RECOVER_FROM_SURVIVOR: _WITH_MEMBERSHIP | {Standing.RECOVERING},
}


def standing_of(facts: Facts) -> Standing:
    """Return the standing that follows from the facts."""
    if facts.is_recovering:
        return Standing.RECOVERING
    if facts.role is None:
        if facts.join_marker:
            return Standing.JOINING
        if facts.listed and not facts.leave_marker and not facts.has_cluster_data:
            return Standing.EMPTY
        return Standing.LEFT if facts.leave_marker and not facts.has_own_system else Standing.ALONE
    is_server = facts.role == "server"
    if is_server and facts.recovered_on is not None:  # the recovery has also revoked its key, which explains less
        return Standing.SUPERSEDED
    if facts.is_revoked or (is_server and facts.name not in facts.servers):
        return Standing.REMOVED
    return Standing.MEMBER if facts.recovered_on is None else Standing.BEHIND


def is_allowed(facts: Facts, action: Action) -> bool:
    """Return True if the machine may take the action."""
    standing = standing_of(facts)
    if action in (Action.INVITE, Action.RECOVER_FROM_SURVIVOR) and (facts.role != "server" or facts.is_revoked):
        return False
    if action is Action.UP_LOCAL and facts.has_cluster_data:
        return False
    if action is Action.KEEP_RUNNING and standing is Standing.REMOVED:
        return not facts.is_revoked  # a server that leaves is unlisted first, and then finishes its steps
    return standing in _ALLOWED[action]


def require(facts: Facts, action: Action) -> Standing:
    """Return the machine's standing. Raises a DidaError that says what to do if the action is not allowed."""
    standing = standing_of(facts)
    if not is_allowed(facts, action):
        raise _refusal(facts, standing, action)
    return standing


def require_local_variables(variables: Mapping[str, str], nodes: Collection[str], place: str = "") -> None:
    """Raise UserError if an environment variable would stop clients from using `dida up --local`.

    DIDA_URL may point only to the given local `nodes`, and no credentials may be set.
    """
    require_local_urls(f"DIDA_URL{place}", [variables.get("DIDA_URL", "")], nodes, "unset it")
    for name in _CREDENTIALS:
        if variables.get(name):
            raise UserError(f"{name}{place} is for a protected system, {NOT_LOCAL}: unset it")


def require_local_urls(setting: str, urls: Iterable[str], nodes: Collection[str], advice: str) -> None:
    """Raise UserError if a setting's URLs point to anything but the given nodes on localhost.

    Even another local port is refused, since it may be a tunnel to a cluster.
    """
    ports = {entry_address(node).port for node in nodes}
    for url in urls:
        hosts = [
            re.sub(r"^(dida\.celery:Transport\+)?dida://", "", each.strip()).strip("/")
            for each in re.split("[,;]", url)
        ]
        if not all(_is_local_node(host, ports) for host in hosts if host):
            without_secrets = re.sub(r"(?s)^([\w+]+://)?.*@", r"\1", url).partition("?")[0]
            raise UserError(f"{setting} points to {without_secrets!r}, {NOT_LOCAL}: {advice}")


def _is_local_node(url: str, ports: Collection[int]) -> bool:
    try:
        address = entry_address(url)
    except UserError:
        return False
    return address.host in ("localhost", "127.0.0.1") and address.port in ports


def instead_of_survivor(standing: Standing) -> str:
    """Return advice for the user when `dida recover` cannot use this machine's own files."""
    if standing is Standing.RECOVERING:
        return "rename back what the interrupted recovery has set aside as *.old-N, in .dida and with the data"
    return "give the place of a backup, as in dida recover DEST"


def _refusal(facts: Facts, standing: Standing, action: Action) -> DidaError:
    """Return the error that explains why an action is not allowed.

    The error's class matters: systemd does not restart `dida up` after a Forbidden error.
    """
    if action is Action.RECOVER_FROM_SURVIVOR:
        return UserError(f"this directory is not a server of a cluster: {instead_of_survivor(standing)}")
    if standing is Standing.RECOVERING:
        return UserError("a recovery was interrupted here: run the same dida recover command again")
    if action is Action.UP_LOCAL and facts.role is not None:
        what = f"this directory is the {facts.role} {facts.name} of a cluster"
        return UserError(f"{what}: run dida up --local in a checkout on your own machine")
    if action is Action.UP_LOCAL and facts.has_cluster_data:
        return UserError("--data names a cluster's data, which dida up --local must not use: leave --data out")
    if standing is Standing.SUPERSEDED:
        server = facts.recovered_on
        return Forbidden(
            f"{facts.name} has stopped, because a newer generation of the cluster was recovered on {server}. Its data"
            f" is kept. To rejoin, run dida invite --role server on {server}, and its dida join line here"
        )
    if action is Action.JOIN_WITHOUT_TOKEN:
        return UserError("the token is missing: give it after the server's address, or in DIDA_JOIN_TOKEN")
    if standing is Standing.REMOVED:
        return Forbidden(f"{facts.name} {REMOVED}")
    if standing is Standing.JOINING:
        instead = f"to start a separate system instead, remove {facts.join_marker}"
        return UserError(f"this directory has not finished joining its cluster: run dida join again; {instead}")
    if standing is Standing.LEFT and action in (Action.UP, Action.KEEP_RUNNING):
        instead = f"to start a separate system instead, remove {facts.leave_marker}"
        return Forbidden(f"this machine has left its cluster: run dida join with a new invitation; {instead}")
    if standing in IN_CLUSTER:
        return Forbidden(f"only a server can invite: run this on one of {', '.join(facts.servers)}")
    return no_cluster_error()


def no_cluster_error() -> UserError:
    """Return the error for a command that needs a membership."""
    return UserError("this machine is in no cluster: add [cluster] to dida.toml and run dida up, or run dida join")


class Report(Struct, frozen=True):
    """What one `dida server` tells another that has the same secret."""

    name: str
    incarnation: str
    """A random id of the process."""
    listed: tuple[str, ...]
    volume: Literal["empty", "member", "used"]
    """The state of the server's data volume.

    `member` means that the server can admit others to its cluster. `used` means that it cannot, although the volume is
    not empty, as during a join.
    """
    founding: str = ""
    generation: tuple[int, str] = (0, "")
    invitation: str = ""
    """An invitation with which the asking server can join. Only a member gives one, and not to a removed server."""


Survey = Mapping[str, Report | str]
"""Each other server's report, or the reason why it has given none."""


@frozen
class Start:
    """The decision that the server starts its nodes."""


@frozen
class Found:
    """The decision to create a new cluster.

    It is not carried out if the blob store or the backups show that a cluster has existed before.
    """


@frozen
class Join:
    """The decision to join the cluster through any of these members."""

    members: tuple[Report, ...]


@frozen
class Wait:
    """The decision to wait, and then poll the other servers again.

    `reason` completes a message that begins with "waiting", as in "for db2".
    """

    reason: str


def report_of(facts: Facts, incarnation: str) -> Report:
    """Return what a server with these facts says about its volume."""
    if is_allowed(facts, Action.INVITE):
        return Report(facts.name, incarnation, facts.listed, "member")
    is_empty = standing_of(facts) is Standing.EMPTY and not facts.has_records
    return Report(facts.name, incarnation, facts.listed, "empty" if is_empty else "used")


def next_step(facts: Facts, survey: Survey, previous: Survey, is_invited: bool = False) -> Start | Found | Join | Wait:
    """Decide what `dida server` does next: start its nodes, create a cluster, join one, or wait.

    `survey` has the other servers' reports from the latest round of polling. `previous` has those from this process's
    round before. `is_invited` is True if an admin has given the server an invitation.

    Raises DidaError if only an admin can help.
    """
    standing = standing_of(facts)
    if facts.role not in (None, "server"):
        raise UserError(f"this directory is the {facts.role} {facts.name} of a cluster: give the server its own volume")
    members = [it for name, it in survey.items() if isinstance(it, Report) and (it.name, it.volume) == (name, "member")]
    if standing is Standing.MEMBER:
        return _start_step(facts, members)
    require(facts, Action.JOIN)
    if standing is Standing.SUPERSEDED and not is_invited:
        what = f"a newer generation of the cluster was recovered on {facts.recovered_on}"
        raise Forbidden(f"{facts.name} has stopped, because {what}: give it an empty volume, or {_INVITE_AGAIN}")
    if standing in (Standing.REMOVED, Standing.LEFT) and not is_invited:
        raise _removed_error(facts.name)
    if members:
        return _join_step(facts.name, members, is_invited)

    obstacles = {name: _obstacle(name, survey.get(name), facts.listed) for name in facts.listed if name != facts.name}
    awaited = ", ".join(f"{name} ({obstacle})" for name, obstacle in obstacles.items() if obstacle)
    if standing is not Standing.EMPTY:
        who = awaited or "a member"
        return Wait(f"for {who}: this volume knows of a cluster already; if that is lost, see dida recover")
    if awaited:
        return Wait(f"for {awaited}")
    if facts.name != facts.listed[0]:
        return Wait(f"for {facts.listed[0]} to found the cluster")
    # A survey takes time, in which a membership can move to a server that has answered already. If the same processes
    # answer "empty" twice, there was a moment between the surveys at which all volumes were empty.
    if survey != previous:
        return Wait(f"for {', '.join(obstacles)} to confirm that there is no cluster yet")
    return Found()


def is_conclusive(facts: Facts, survey: Survey) -> bool:
    """Return True if enough servers have answered for this cluster member to start its nodes.

    The answers that are still missing from `survey` then cannot change the decision.
    """
    if standing_of(facts) is not Standing.MEMBER:
        return False
    missing = [name for name in facts.listed if name != facts.name and name not in survey]
    strangers = [it for it in survey.values() if isinstance(it, Report) and it.founding not in ("", facts.founding)]
    return 2 * (len(strangers) + len(missing)) <= len(facts.listed)


def _obstacle(name: str, report: Report | str | None, listed: tuple[str, ...]) -> str:
    """Return why a server's report prevents founding a cluster, or an empty string if it does not."""
    if not isinstance(report, Report):
        return report or "no answer"
    if report.name != name:
        return f"{report.name or 'another server'} answers at its address"
    if report.listed != listed:
        return f"it has another list, DIDA_SERVERS={','.join(report.listed)}"
    return "" if report.volume == "empty" else "its volume is not empty"


def _start_step(facts: Facts, members: list[Report]) -> Start | Wait:
    """Decide whether a server that is already a cluster member may start its nodes.

    It must wait if most servers in DIDA_SERVERS belong to a different cluster. That cluster has the same certificate
    authority, so it would wrongly accept this server's scheduler.
    """
    others = [each.name for each in members if each.founding not in ("", facts.founding)]
    if facts.founding and 2 * len(others) > len(facts.listed):
        return Wait(
            f"for {', '.join(others)}, which belong to another cluster than this volume ({facts.founding}):"
            " give this server an empty volume, or stop them"
        )
    return Start()


def _join_step(name: str, members: list[Report], is_invited: bool) -> Join | Wait:
    if len({each.founding for each in members}) > 1:
        names = ", ".join(f"{each.name} ({each.founding or 'no founding id'})" for each in members)
        return Wait(f"for {names}, which belong to different clusters: stop the servers of the wrong one")
    newest = max(each.generation for each in members)
    current = tuple(each for each in members if each.generation == newest)
    if not is_invited and not all(each.invitation for each in current):
        raise _removed_error(name)
    return Join(current)


def _removed_error(name: str) -> Forbidden:
    return Forbidden(f"{name} has been removed from the cluster: to add it again, {_INVITE_AGAIN}")


def was_removed(name: str, servers: ServerList, roster: Roster, generation: Generation) -> bool:
    """Return True if a server was deliberately removed from the cluster.

    Return False for a server that was dropped only by a disaster recovery, since such a server may rejoin. After a
    recovery, that is assumed of any former server that is missing from the roster.
    """
    if name not in servers.former:
        return False
    keys = [(it.joined, key) for key, it in roster.members.items() if (it.name, it.role) == (name, "server")]
    if not keys:  # It was removed before it had joined, or the recovery had no roster.
        return not generation.number
    joined, key = max(keys)
    has_joined_since = int(joined) > generation.number
    return has_joined_since or roster.removed.get(key, False) or name not in generation.former


def awaited_for_majority(servers: ServerList, serving: Collection[str]) -> list[str]:
    """Return the servers that a newly created cluster is still waiting for.

    The list is empty once a majority is up, or once the list of servers has changed. `serving` has the ids of the
    storage nodes that are serving together.
    """
    missing = [name for name in servers.names if f"s{servers.number_of(name)}" not in serving]
    return missing if servers.version == FOUNDING and 2 * len(missing) >= len(servers.names) else []
