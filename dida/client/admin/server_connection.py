"""Connects to the process-creation service (PCS) of a cluster's server, given the address of that PCS, or of the
server's scheduler or storage node."""

from __future__ import annotations

from dida.base.addresses import Address
from dida.client.connections.sockets import Connection
from dida.errors import SpeaksHttp, UserError
from dida.protocols.security.client import Access
from dida.protocols.wire.cluster import Ports

CONNECT_TIMEOUT = 1.5
_DEFAULT = Ports()
_CONSECUTIVE = Ports(*range(5))
"""Each node's offset from the first port, in a cluster that has the setting `ports`."""


def connect_to_server(address: Address, access: Access) -> Connection:
    """Return an authenticated connection. Raises UserError if the address is not a server's, and other DidaErrors."""
    wrong_port = UserError(f"{address} is not a server's PCS: set DIDA_URL to the servers, as dida invite names them")
    try:
        connection = Connection(address, access, CONNECT_TIMEOUT)
        if connection.kind in ("scheduler", "storage"):
            connection.close()
            connection = Connection(_pcs_beside(address, connection.kind), access, CONNECT_TIMEOUT)
    except SpeaksHttp:
        raise wrong_port from None
    if connection.kind != "pcs":
        connection.close()
        raise wrong_port
    return connection


def _pcs_beside(address: Address, kind: str) -> Address:
    if address.port == getattr(_DEFAULT, kind):
        return Address(address.host, _DEFAULT.pcs)
    return Address(address.host, address.port - getattr(_CONSECUTIVE, kind) + _CONSECUTIVE.pcs)
