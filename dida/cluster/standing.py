"""A machine's standing towards its cluster, and what it may do in each standing.

This module is pure. `dida.supervisor.facts` reads the facts from a machine's files. The rules cover only what the
machine knows by itself, so the servers can still refuse an action that is allowed here.
"""

from __future__ import annotations

from enum import Enum, auto

from attrs import frozen

from dida.errors import DidaError, Forbidden, UserError
from dida.wire.cluster import Role

REMOVED = "has been removed from the cluster: join again with a new invitation"


class Standing(Enum):
    """The relation between a machine and a cluster."""

    ALONE = auto()
    """The machine is in no cluster."""
    JOINING = auto()
    """A join was interrupted, so the cluster may or may not have admitted the machine."""
    MEMBER = auto()
    LEFT = auto()
    """The machine has left its cluster, and has no other system to run."""
    REMOVED = auto()
    """The cluster has revoked the machine's key, or has dropped the machine from its list of servers."""
    SUPERSEDED = auto()
    """The machine is a server that has heard of a newer generation."""
    BEHIND = auto()
    """The machine is a worker machine that has yet to restart its nodes for a newer generation."""
    RECOVERING = auto()
    """A recovery was interrupted while it was moving directories."""


class Action(Enum):
    """What a command or the supervisor is about to do."""

    UP = auto()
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
    """The server that has begun a newer generation than the machine's own, if there is one."""
    is_recovering: bool = False
    join_marker: str = ""
    """The path of the file that marks an unfinished join, if it exists."""
    leave_marker: str = ""
    """The path of the file that `dida leave` writes, if it exists."""
    has_own_system: bool = False
    """True if the project has records from outside the cluster, or the user asks for a temporary system."""


IN_CLUSTER = frozenset({Standing.MEMBER, Standing.BEHIND})
"""The standings in which the machine's key is valid, as far as the machine knows."""
_WITH_MEMBERSHIP = IN_CLUSTER | {Standing.REMOVED, Standing.SUPERSEDED}
_ALLOWED = {
    Action.UP: IN_CLUSTER | {Standing.ALONE},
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
    if action is Action.KEEP_RUNNING and standing is Standing.REMOVED:
        return not facts.is_revoked  # a server that leaves is unlisted first, and then finishes its steps
    return standing in _ALLOWED[action]


def require(facts: Facts, action: Action) -> Standing:
    """Return the machine's standing. Raises a DidaError that says what to do if the action is not allowed."""
    standing = standing_of(facts)
    if not is_allowed(facts, action):
        raise _refusal(facts, standing, action)
    return standing


def instead_of_survivor(standing: Standing) -> str:
    """Return the advice for a machine that cannot recover from its own files."""
    if standing is Standing.RECOVERING:
        return "rename back what the interrupted recovery has set aside as *.old-N, in .dida and with the data"
    return "give the place of a backup, as in dida recover DEST"


def _refusal(facts: Facts, standing: Standing, action: Action) -> DidaError:
    """Return the error for a refused action. The systemd unit does not restart `dida up` after Forbidden."""
    if action is Action.RECOVER_FROM_SURVIVOR:
        return UserError(f"this directory is not a server of a cluster: {instead_of_survivor(standing)}")
    if standing is Standing.RECOVERING:
        return UserError("a recovery was interrupted here: run the same dida recover command again")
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
