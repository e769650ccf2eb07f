"""What a process shows to others: its certificate and key, and the authority by which it judges theirs.

TLS 1.3 only. A server asks for a certificate and takes none, too: then a token must do. A client insists on a node of
its cluster, at the host that it has called.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
from OpenSSL import SSL, crypto
from service_identity import VerificationError
from service_identity.cryptography import verify_certificate_hostname, verify_certificate_ip_address

from dida.errors import UserError
from dida.security.authority import CA, cluster_of, identity_of, load
from dida.security.files import Watched
from dida.security.identity import Identity


class Credentials:
    """The files of one process in its `--tls` folder; renewed ones are used from the next connection on."""

    def __init__(self, folder: Path, name: str | None) -> None:
        """`name`: that of the certificate and its key; None: this process has only the authority's certificate.

        UserError if a file is missing or wrong.
        """
        self.folder = folder
        self.name = name
        self._authority = load(folder / f"{CA}.pem")
        self._server: SSL.Context | None = None
        self._watched = Watched(folder / f"{name or CA}.pem", self._take)

    def _take(self, text: bytes) -> x509.Certificate:
        """Check a certificate and its key, and build the contexts again with the next connection."""
        certificate = load(self.folder / f"{self.name or CA}.pem")
        if self.name is not None:
            if identity_of(certificate) is None:
                raise UserError(f"{self.folder / self.name}.pem has no DIDA identity: issue it with dida ca issue")
            key = self._read_key()
            if key.public_key() != certificate.public_key():
                raise UserError(f"{self.folder / self.name}.key is not the key of {self.name}.pem: see dida ca issue")
            self._key = key
        self._server = None
        return certificate

    def _read_key(self) -> Any:
        path = self.folder / f"{self.name}.key"
        try:
            return load_pem_private_key(path.read_bytes(), None)
        except (OSError, ValueError, TypeError):
            raise UserError(f"{path} is missing, or has no key in PEM: see dida ca issue") from None

    @property
    def problem(self) -> str:
        """Return why the newest certificate is not used; empty if it is."""
        return self._watched.problem

    @property
    def certificate(self) -> x509.Certificate:
        return self._watched.value()

    @property
    def identity(self) -> Identity | None:
        """Who this process is; None if it has no certificate."""
        return identity_of(self.certificate) if self.name is not None else None

    @property
    def authority(self) -> tuple[str, str]:
        """The authority's certificate, in PEM, and the name of its cluster."""
        text = self._authority.public_bytes(Encoding.PEM).decode()
        return text, self.identity.cluster if self.identity is not None else cluster_of(self.folder) or ""

    @property
    def ends(self) -> datetime:
        """When the certificate expires."""
        return self.certificate.not_valid_after_utc

    def _context(self, certificate: x509.Certificate) -> SSL.Context:
        context = SSL.Context(SSL.TLS_METHOD)
        context.set_min_proto_version(SSL.TLS1_3_VERSION)
        context.set_options(SSL.OP_NO_TICKET)
        context.set_session_cache_mode(SSL.SESS_CACHE_OFF)
        context.set_mode(SSL.MODE_RELEASE_BUFFERS)  # an idle connection takes 34 KiB less
        store = context.get_cert_store()
        assert store is not None
        store.add_cert(crypto.X509.from_cryptography(self._authority))
        if self.name is not None:
            context.use_certificate(certificate)
            context.use_privatekey(self._key)
        return context

    def server(self) -> SSL.Context:
        """Return the context for connections from others."""
        certificate = self.certificate
        if self._server is None:
            self._server = self._context(certificate)
            self._server.set_verify(SSL.VERIFY_PEER, _trusted)
        return self._server

    def client(self, host: str, refuse: Callable[[str], None]) -> SSL.Context:
        """Return the context for a connection to `host`; `refuse` gets the reason if the server is wrong."""
        context = self._context(self.certificate)
        cluster = self.identity.cluster if self.identity is not None else cluster_of(self.folder)
        context.set_verify(SSL.VERIFY_PEER, partial(_is_node_at, host, cluster, refuse))
        return context


def _trusted(connection: SSL.Connection, found: crypto.X509, error: int, depth: int, ok: int) -> bool:
    return bool(ok)


def _is_node_at(
    host: str,
    cluster: str | None,
    refuse: Callable[[str], None],
    connection: SSL.Connection,
    found: crypto.X509,
    error: int,
    depth: int,
    ok: int,
) -> bool:
    if not ok:
        refuse(f"{host} has a certificate that the cluster's authority does not confirm: {_reason(error)}")
        return False
    problem = why_not(found.to_cryptography(), host, cluster) if depth == 0 else ""
    if problem:
        refuse(problem)
    return not problem


def _reason(error: int) -> str:
    return {10: "it has expired", 9: "it is not valid yet"}.get(error, "another authority has issued it")


def why_not(certificate: x509.Certificate, host: str, cluster: str | None) -> str:
    """Return why a server is not a node of the cluster at `host`; empty if it is one."""
    identity = identity_of(certificate)
    if identity is None or not identity.is_node:
        return f"{host} sent the certificate of {identity or 'no identity'}, which is not a node"
    if cluster is not None and identity.cluster != cluster:
        return f"{host} belongs to cluster {identity.cluster}, not {cluster}"
    try:
        if _is_address(host):
            verify_certificate_ip_address(certificate, host)
        else:
            verify_certificate_hostname(certificate, host)
    except VerificationError:
        return f"{identity} has no certificate for {host}: issue one with --host {host}"
    return ""


def _is_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
