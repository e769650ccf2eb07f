"""Connects to the process-creation service (PCS) on one of a cluster's servers.

The given address may be that of the PCS, or of the same server's scheduler or storage node.
"""

from __future__ import annotations

from dida.base.addresses import Address
from dida.client.connections.sockets import Connection
from dida.errors import SpeaksHttp, UserError
from dida.protocols.security.client import Access
from dida.protocols.wire.cluster import Ports

CONNECT_TIMEOUT = 1.5
_DEFAULT = Ports()
_CONSECUTIVE = Ports(*range(5))
"""The offset of each node's port from the first port, if the cluster's `ports` setting is used."""


def connect_to_server(address: Address, access: Access) -> Connection:
    """Return an authenticated connection to a server's process-creation service (PCS).

    Raises UserError if the address leads to a worker or a gateway, for example. Other DidaErrors are possible too.
    """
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
