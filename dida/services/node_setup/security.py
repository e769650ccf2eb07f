"""A node's options for TLS, tokens and local accounts, and the check that keeps an unprotected port off the network.

Child processes inherit the options through the environment, so a PCS and its nodes use the certificate directory, or
the roles of accounts, of the process that started them.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Any

from msgspec import json
from twisted.logger import Logger

from dida.base.permissions import ACCESS, ACCESS_BY_OPTION, CANNOT_IDENTIFY, OPEN_ACCESS, USER_ROLES, Permission
from dida.errors import UserError
from dida.process.clock import utc
from dida.protocols.access import socket_owners
from dida.protocols.access.protection import checks_accounts
from dida.protocols.connections import tls
from dida.protocols.connections.tls import INSECURE
from dida.protocols.wire.status import NodeStatus

if TYPE_CHECKING:
    from dida.protocols.security.credentials import Credentials
    from dida.protocols.security.tokens import Tokens

UNPROTECTED = 78
"""Exit status of a node that would be open to the network without protection (EX_CONFIG of sysexits.h)."""
TLS = "DIDA_TLS"
TOKENS = "DIDA_TOKENS"
PARAMETERS = [
    ["tls", None, None, "enable TLS, with ca.pem, ID.pem and ID.key from this directory (dida ca)"],
    ["tokens", None, None, "token file (dida token); needs --tls"],
]
FLAGS = [["insecure-network", None, "allow network ports without TLS: anyone who can connect has full access"]]

_log = Logger()


def parse_access(text: str) -> list[tuple[str, Permission]]:
    """Return the uid and role of each account in a value of `--access`. Raises UserError."""
    from dida.machine.project.access import uid_of  # most nodes need none of that package

    role, _, names = text.partition("=")
    if role not in (*USER_ROLES, Permission.NODE) or not names:
        raise UserError(f"invalid value {text!r}: write ROLE=ACCOUNT, with the role viewer, runner, admin or node")
    roles = []
    for name in names.split(","):
        uid = uid_of(name)
        if not uid:
            raise UserError(f"this machine has no account {name!r}: correct the name, or give its uid")
        roles.append((uid, Permission(role)))
    return roles


def protect(options: Mapping[str, Any], name: str, warn: Callable[[str], None] = lambda text: None) -> None:
    """Apply the security options: if TLS is configured, load the certificates of node `name` and the tokens.

    Without TLS, restrict the ports to certain local accounts. Raises UserError if one of the files is missing.
    """
    for option, variable in (("tls", TLS), ("tokens", TOKENS)):
        if options[option]:
            os.environ[variable] = os.path.abspath(options[option])
    if options["insecure-network"]:
        os.environ[INSECURE] = "yes"
    if where := os.environ.get(TLS):
        folder = Path(where)
        if folder.is_file():  # a client's certificate, which is in the same folder
            if options["tls"] and folder.stem != name:
                warn(f"--tls: this process uses {name}.pem and its rights, not {folder.name}: name the directory")
            folder = folder.parent
        from dida.protocols.security.client import require_tls  # a node without TLS loads nothing of that package

        require_tls()
        from dida.protocols.security.credentials import Credentials
        from dida.protocols.security.tokens import Tokens

        file = os.environ.get(TOKENS)
        tls.use(Credentials(folder, name), Tokens(Path(file), name) if file else None)
    elif os.environ.get(TOKENS):
        raise UserError("--tokens needs --tls: otherwise tokens would be sent in plain text")
    else:
        tls.ignore_token()

    if not (os.environ.get(TLS) or os.environ.get(INSECURE)):
        _restrict_accounts(options["access"])
    elif options["access"]:
        raise UserError("--access would have no effect with TLS or --insecure-network: remove it")


def _restrict_accounts(given: Sequence[tuple[str, Permission]]) -> None:
    """Admit only this account, root, and the accounts with a `given` or an inherited role."""
    if ACCESS not in os.environ:
        os.environ[ACCESS_BY_OPTION] = "1"
        if socket_owners.can_identify_accounts():
            os.environ[ACCESS] = "{}"
        else:
            os.environ.update({ACCESS: "", OPEN_ACCESS: "1"})
    if not (given and os.environ[ACCESS]):
        return

    roles = json.decode(os.environ[ACCESS], type=dict[str, Permission])
    for uid, role in given:
        roles[uid] = max(role, roles.get(uid, role), key=list(Permission).index)
    os.environ[ACCESS] = json.encode(roles).decode()


def fill_status(status: NodeStatus) -> None:
    """Fill in the fields that describe this node's authentication."""
    mine = tls.mine()
    if mine is not None:
        tokens = tls.tokens()
        status.auth, status.identity, status.certificate_ends = "tls", str(mine.identity), mine.ends.date().isoformat()
        status.auth_problems = [each for each in (mine.problem, tokens.problem if tokens is not None else "") if each]
        _add_expiry_warnings(status, mine, tokens)
    elif checks_accounts():
        status.auth = "account"
    else:
        status.auth, status.insecure_network = "none", bool(os.environ.get(INSECURE))


def _add_expiry_warnings(status: NodeStatus, mine: Credentials, tokens: Tokens | None) -> None:
    from dida.protocols.security import authority, expiry

    now = utc()
    is_in_cluster = mine.revoked is not None  # its machine renews the certificate, and reports if it cannot
    if authority.is_made_by_dida(mine.issuer):
        where = f"--folder {quote(str(mine.folder))}" if (mine.folder / "ca.key").exists() else "where ca.key is"
        renew = f"run dida ca renew {'on a server' if is_in_cluster else where}"
        renew_own = f"{renew}, and give the node its new files"
    else:
        renew = "renew it with the tool that has made it, and replace every ca.pem"
        renew_own = "renew it with dida ca renew or your own tool, and give the node its new files"

    if mine.issuer != mine.certificate or mine.name is None:
        status.authority_problem = expiry.warning("the CA's certificate", mine.issuer.not_valid_after_utc, now, renew)
    if mine.name is not None and not is_in_cluster:
        own = expiry.warning(f"the certificate of {mine.name}", mine.certificate.not_valid_after_utc, now, renew_own)
        status.problems += [own] if own else []
    if tokens is not None:
        status.token_notes = expiry.token_notes(tokens.entries(), now.date())


def check_exposed(command: str, host: str, what: str) -> None:
    """End the process if a port at this address would be open to the network without protection."""
    if tls.is_exposed(host):
        sys.stderr.write(f"twistd {command}: {what} {tls.EXPOSED}\n")
        raise SystemExit(UNPROTECTED)


def warn_if_insecure() -> None:
    """Log a warning if `--insecure-network` is in effect, or if local accounts cannot be told apart."""
    status = NodeStatus()
    fill_status(status)
    if status.insecure_network:
        _log.warn("--insecure-network: anyone who can connect to this node has full access")
    elif os.environ.get(OPEN_ACCESS) and tls.mine() is None:
        _log.warn(CANNOT_IDENTIFY)
