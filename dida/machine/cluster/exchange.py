"""The server side of exchanging a worker token for a certificate.

The server stores nothing: the id follows from the worker's key, and the certificate names the token that it depends on.
So any server can renew it, and every node can tell from its token file whether it is still valid.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from hashlib import sha256
from ipaddress import ip_address

import msgspec

from dida.base.addresses import transient_id
from dida.errors import BadRequest, Forbidden, Unavailable, shown
from dida.machine.cluster.folder import MachineFolder
from dida.machine.cluster.generations import Generations
from dida.machine.cluster.registrar import CLUSTER
from dida.protocols.security import authority
from dida.protocols.security.identity import Identity
from dida.protocols.security.tokens import Token, lines_for_worker
from dida.protocols.wire.cluster import ClusterSettings, is_host_name
from dida.protocols.wire.tokens import Certified, Certify, WorkerView

LIFETIME = 3600.0
"""The seconds for which a worker's certificate is valid, unless the cluster's `certificate-lifetime` is shorter."""


def exchange(folder: MachineFolder, token: Token | None, request: Certify, peer: str, now: datetime) -> Certified:
    """Answer a worker's `Certify` request with the worker's id and the cluster's settings.

    If the request names a host, the reply also has a certificate. The settings are left out if the request's digest
    shows that the worker already has them.

    `token` is the valid token that the worker presented, if any. `peer` is the worker's IP address. Raises DidaError.
    """
    if token is None or not token.is_for_workers:
        what = f"the token {token.name} has the role {token.role}" if token else "no valid token was shown"
        advice = "set DIDA_TOKEN to DIDA_WORKER_TOKEN, or to a token from dida token new worker NAME"
        raise Forbidden(f"{what}, but a worker needs the role worker: {advice}")
    key = authority.parse_public_key(request.key)
    id = transient_id(authority.key_hash(key))
    view = _view_for(folder, id)
    lifetime = min(LIFETIME, view.settings.lifetime)
    certificate = b""
    if request.host:
        _check_host(request.host, peer, view.settings)
        identity = Identity(CLUSTER, "worker", id)
        certificate = authority.certify(
            folder.path, identity, key, now, timedelta(seconds=lifetime), [request.host], token.tag
        )
    digest = sha256(msgspec.json.encode(view, order="sorted")).hexdigest()[:32]
    return Certified(id, digest, lifetime, certificate.decode(), None if digest == request.digest else view)


def _view_for(folder: MachineFolder, id: str) -> WorkerView:
    generations = Generations(folder.path)
    if generations.is_behind():
        raise Unavailable("a recovery has superseded this server: ask another one")
    roster = folder.roster()
    tokens = {line: valid for stored, valid in roster.tokens.items() for line in lines_for_worker(stored, id)}
    certificate = (folder.path / "ca.pem").read_text()
    return WorkerView(certificate, folder.machine.settings, generations.own().rank, tokens, roster.revoked())


def _check_host(host: str, peer: str, settings: ClusterSettings) -> None:
    """Raise an error if a worker asks for a certificate for an invalid host, or for a server's name.

    A server's IP address is allowed if the worker connects from it, since they then share a machine.
    """
    if not is_host_name(host) or host.count(":") == 1:
        raise BadRequest(f"invalid host {shown(host)}: set DIDA_HOST to a host name or an IP address, without a port")
    if _canonical(host) in map(_canonical, settings.servers) and _canonical(host) != _canonical(peer):
        raise Forbidden(f"{host} is the name of a server: set DIDA_HOST to the worker's own address, or unset it")


def _canonical(host: str) -> str:
    try:
        return str(ip_address(host.removeprefix("::ffff:")))
    except ValueError:
        return host
