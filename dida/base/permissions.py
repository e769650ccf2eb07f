"""The permissions of clients and nodes. Each request class declares the lowest permission that it requires."""

from __future__ import annotations

from enum import StrEnum


class Permission(StrEnum):
    """A level of access that a request can require of its sender."""

    NONE = "none"
    """Allowed to everybody, even before authentication."""
    VIEWER = "viewer"
    """Read records, runs and the state of nodes."""
    RUNNER = "runner"
    """Start runs, and change records."""
    ADMIN = "admin"
    """Start, stop and disturb nodes."""
    NODE = "node"
    """Send the requests that nodes use among themselves. Unknown fields in them, from later versions, are ignored."""


EVERYTHING = frozenset(Permission)
NOTHING = frozenset({Permission.NONE})
"""The permissions of an unauthenticated client."""
UNKNOWN_TOKEN = "unknown token: it may have been revoked, or have expired"  # noqa: S105 - a message


USER_ROLES = (Permission.ADMIN, Permission.RUNNER, Permission.VIEWER)
"""The roles that can be given to a user or a client program."""


def granted(permission: Permission) -> frozenset[Permission]:
    """Return a permission and all that it implies. NODE implies VIEWER and RUNNER, but not ADMIN."""
    below = {Permission.NONE, Permission.VIEWER, Permission.RUNNER}
    if permission in below:
        return frozenset(each for each in below if list(Permission).index(each) <= list(Permission).index(permission))
    return frozenset({*below, permission})


ACCESS = "DIDA_ACCESS"
"""The environment variable that restricts the ports of a process and its children to certain local accounts.

Its value is JSON that maps each uid to a role. `dida up` sets it, and a daemon that finds it unset does so itself.
"""
ACCESS_BY_OPTION = "_DIDA_ACCESS_BY_OPTION"
"""The environment variable that says that the roles come from a daemon's `--access`, and not from `dida.toml`."""
OPEN_ACCESS = "DIDA_OPEN_ACCESS"
"""The environment variable that says that any account can connect to the nodes.

`dida up` or a daemon sets it if it could not restrict the ports.
"""
CANNOT_IDENTIFY = (
    "this system cannot tell which account opens a connection, so DIDA is open to every local account: if you share"
    " the machine, set tls = true (--tls for a daemon), or on Linux allow AF_NETLINK"
)
EVERYBODY = "*"
"""The wildcard account, which matches every local connection, even one whose account is unknown."""


def account_refusal(account: str, needed: Permission, is_by_option: bool = False) -> str:
    """Return why a local account is refused, and the setting, or else the daemon's option, that would admit it."""
    who = f"the account {account}"
    if account == EVERYBODY:
        who = (
            "a connection whose account cannot be identified, such as one that does not wait for the reply, or one from"
            " Windows in WSL's mirrored mode,"
        )
    if is_by_option:
        name = "'*'" if account == EVERYBODY else account
        option = f"--access {needed}={name}"
        if needed is Permission.VIEWER:
            option = f"--access runner={name} (or viewer={name}, only to read)"
        for_daemon = "" if needed is Permission.NODE else f", or with --access node={name} if it runs a daemon"
        return f"{who} lacks the role {needed}: start the daemons, or their puppetmaster, with {option}{for_daemon}"
    line = f'{needed} = ["{account}"]'
    if needed is Permission.VIEWER:  # a sender's first request needs no more than this
        line = f'runner = ["{account}"] (or {line}, only to read)'
    return f"{who} lacks the role {needed}: add {line} under [access] in dida.toml, then run dida down and dida up"
