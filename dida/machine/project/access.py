"""Which local accounts may use a project's system, according to its own `dida.toml`."""

from __future__ import annotations

import os
from collections.abc import Iterator

from msgspec import json, structs

from dida.base.permissions import EVERYBODY
from dida.machine.project.config import NODE_TABLES, AccessTable, Project
from dida.protocols.wire.defaults import defaults_of

CANNOT_IDENTIFY = (
    "this system cannot tell which account opens a connection, so DIDA is open to every local account:"
    " set tls = true if you share the machine"
)
PENDING_ACCESS = "the rules for local accounts have changed: run dida down and dida up to apply [access] to every port"


def access_table(project: Project) -> AccessTable | None:
    """Return the table that applies, or None if the project is open to all accounts."""
    if project.access is None and defaults_of(project.app).other_accounts_are_refused:
        return AccessTable()
    return project.access


def overriding_setting(project: Project) -> str:
    """Return the setting that decides who has access in place of the accounts, if there is one."""
    if project.tls or project.cluster is not None:
        return "TLS"
    tables = [getattr(project, name) for name in NODE_TABLES]
    tables += [table for table in project.workers.values() if isinstance(table, dict)]
    is_insecure = any(table.get("insecure-network") or table.get("insecure_network") for table in tables)
    return "insecure-network" if is_insecure or os.environ.get("DIDA_INSECURE_NETWORK") else ""


def access_rules(project: Project) -> str:
    """Return the roles as the nodes get them, or nothing if accounts do not decide. The highest role counts."""
    table = access_table(project)
    if table is None or overriding_setting(project):
        return ""
    roles = {uid: role for role, account in _entries(table) if (uid := _uid_of(account))}
    return json.encode(dict(sorted(roles.items()))).decode()


def access_warnings(project: Project) -> list[str]:
    """Return the reasons why entries of `[access]` have no effect."""
    accounts = [account for _, account in _entries(project.access or AccessTable())]
    if accounts and (setting := overriding_setting(project)):
        return [f"it has no effect with {setting}: remove it"]
    unknown = [account for account in accounts if not _uid_of(account)]
    return [f"this machine has no account {account!r}: correct the name, or give its uid" for account in unknown]


def _entries(table: AccessTable) -> Iterator[tuple[str, str]]:
    for role, accounts in structs.asdict(table).items():
        for account in accounts:
            yield role, str(account)


def _uid_of(account: str) -> str:
    import pwd  # Windows has clients, but no such module

    if account == EVERYBODY:
        return account
    if account.isascii() and account.isdecimal():
        return str(int(account))
    try:
        return str(pwd.getpwnam(account).pw_uid)
    except (KeyError, ValueError):
        return ""
