"""Reads the list of servers from the environment, and finds this machine in it."""

from __future__ import annotations

import os
import socket

from dida.base.addresses import is_loopback
from dida.errors import UserError
from dida.protocols.wire.cluster import parse_host_name
from dida.protocols.wire.servers import MAX_SERVERS
from dida.supervisor.founding import address_of, listening_address, own_name
from dida.supervisor.layout import is_free

SERVERS = "DIDA_SERVERS"
HOST = "DIDA_HOST"


def listed_servers() -> tuple[str, ...]:
    """Return the names in DIDA_SERVERS. Raises UserError."""
    text = os.environ.get(SERVERS, "").strip()
    if not text:
        raise UserError(
            f"{SERVERS} is not set: list the host names of all servers, as in {SERVERS}=a,b,c."
            " For a first try, start compose.single.yaml from DIDA's source directory"
        )
    names = tuple(parse_host_name(each, SERVERS) for each in text.split(","))
    for name in names:
        if names.count(name) > 1:
            raise UserError(f"{SERVERS} lists {name} twice: remove one")
    if len(names) > MAX_SERVERS:
        raise UserError(f"{SERVERS} has {len(names)} names, but a cluster has at most {MAX_SERVERS} servers")
    return names


def find_own_name(servers: tuple[str, ...], joined_as: str = "") -> str | None:
    """Return this machine's name, or None until more of the names resolve. Raises UserError if it is not listed."""
    given = parse_host_name(os.environ[HOST], HOST) if os.environ.get(HOST) else None
    name = given or own_name(None, servers)
    if joined_as:
        if name != joined_as and name in servers and (given or not _is_local(address_of(joined_as))):
            raise UserError(f"this is {name}, but its volume belongs to {joined_as}: give each server its own volume")
        return joined_as
    if name in servers:
        return name
    addresses = {each: address_of(each) for each in servers}
    if given:
        wanted = address_of(given)
        matches = [each for each in servers if wanted and addresses[each] == wanted]
    else:
        matches = [each for each in servers if _is_local(addresses[each])]
    if len(matches) == 1:
        return matches[0]
    if not matches and None in addresses.values():
        return None
    what = "matches several" if matches else "is not one"
    raise UserError(
        f"{given or socket.gethostname()} {what} of {SERVERS} ({', '.join(servers)}): set {HOST} to this server's entry"
    )


def _is_local(address: str | None) -> bool:
    return address is not None and is_free(0, address)


def address_to_bind(name: str | None, servers: tuple[str, ...]) -> str:
    """Return the address on which `dida server` and its nodes listen.

    This is normally the wildcard address, since a hosting platform may probe or forward to any address.
    `listening_address` chooses instead if `name` resolves to loopback, or if other servers share this machine.

    While `name` does not resolve, the result is an empty string, which allows both IPv4 and IPv6.
    """
    address = address_of(name) if name else None
    if name is None or address is None:
        return ""
    is_shared = any(_is_local(address_of(each)) for each in servers if each != name)
    if is_shared or is_loopback(address):
        return listening_address(name, servers)
    return "::" if ":" in address else "0.0.0.0"  # noqa: S104 - a cluster always has TLS
