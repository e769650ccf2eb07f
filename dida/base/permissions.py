"""Who may do what: the class of each verb names the least permission that it takes."""

from __future__ import annotations

from enum import StrEnum


class Permission(StrEnum):
    """What a client must be allowed to do for a verb."""

    NONE = "none"
    """Everybody may, also before the client has shown who it is."""
    VIEWER = "viewer"
    """Read records, runs and the state of nodes."""
    RUNNER = "runner"
    """Start runs, and change records."""
    ADMIN = "admin"
    """Start, stop and disturb nodes."""
    NODE = "node"
    """Speak as a node of the system. Unknown members of such a line belong to a later version: they are ignored."""


EVERYTHING = frozenset(Permission)
NOTHING = frozenset({Permission.NONE})
"""What a client may do that has not shown who it is."""
UNKNOWN_TOKEN = "unknown token: it may have been revoked, or have expired"  # noqa: S105 - a message


OF_PEOPLE = (Permission.ADMIN, Permission.RUNNER, Permission.VIEWER)
"""Those that a person or a program can have; the others are for nodes."""


def granted(permission: Permission) -> frozenset[Permission]:
    """Return all that somebody with this permission may do: nodes also read, run and write, but start no nodes."""
    below = {Permission.NONE, Permission.VIEWER, Permission.RUNNER}
    if permission in below:
        return frozenset(each for each in below if list(Permission).index(each) <= list(Permission).index(permission))
    return frozenset({*below, permission})


ACCESS = "DIDA_ACCESS"
"""The variable by which `dida up` closes the ports of its nodes. It has the role of each uid, as JSON."""
OPEN_ACCESS = "DIDA_OPEN_ACCESS"
"""The variable by which `dida up` tells its PCS that it could not close them."""
CANNOT_IDENTIFY = (
    "this system cannot tell which account opens a connection, so DIDA is open to every local account: if you share"
    " the machine, set tls = true, or on Linux allow AF_NETLINK"
)
EVERYBODY = "*"
"""Stands for every local connection, also one whose account is unknown."""


def account_refusal(account: str, needed: Permission) -> str:
    """Return why a local account is refused, and the setting that would admit it."""
    who = f"the account {account}"
    if account == EVERYBODY:
        who = "a connection whose account cannot be identified, such as one from Windows in WSL's mirrored mode,"
    line = f'{needed} = ["{account}"]'
    if needed is Permission.VIEWER:  # a sender's first request needs no more than this
        line = f'runner = ["{account}"] (or {line}, only to read)'
    return f"{who} lacks the role {needed}: add {line} under [access] in dida.toml, then run dida down and dida up"
