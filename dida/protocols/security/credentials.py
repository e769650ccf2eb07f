"""The TLS credentials of a process: its certificate and key, and the CA with which it verifies its peers.

Only TLS 1.3 is used. A server asks for a client certificate but does not require one, since the client may use a token
instead. A client requires the certificate of a node of its cluster, issued for the host that it has called.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from datetime import datetime
from functools import lru_cache, partial
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from OpenSSL import SSL, crypto
from service_identity import CertificateError, VerificationError
from service_identity.cryptography import verify_certificate_hostname, verify_certificate_ip_address

from dida.errors import UserError
from dida.protocols.security.authority import (
    CA,
    cluster_named_by,
    identity_of,
    issuers_of,
    key_hash,
    load_all,
    load_key,
)
from dida.protocols.security.files import Watched
from dida.protocols.security.identity import Identity
from dida.protocols.security.public_certificate import PublicCertificate


class Credentials:
    """The TLS files of one process, in its `--tls` folder. Renewed files are used from the next connection on."""

    def __init__(self, folder: Path, name: str | None) -> None:
        """Load the files. Raises UserError if one is missing or invalid.

        `name` is the base name of the certificate and its key, or None if this process has only the CA's certificate.
        """
        self.folder = folder
        self.name = name
        self.public: PublicCertificate | None = None
        """An optional certificate for a public host name, presented to clients that ask for that name by SNI."""
        self._server: SSL.Context | None = None
        self._trusted = Watched(folder / f"{CA}.pem", self._take_authorities)
        self._chain = self._trusted if name is None else Watched(folder / f"{name}.pem", self._load_chain)
        listed = folder / "revoked"  # only the machines of a cluster have it
        self._revoked = Watched(listed, lambda text: frozenset(text.decode().split())) if listed.exists() else None

    def _take_authorities(self, text: bytes) -> list[x509.Certificate]:
        authorities = load_all(self.folder / f"{CA}.pem")
        self._server = None
        return authorities

    def _load_chain(self, text: bytes) -> list[x509.Certificate]:
        """Load and validate this process's certificate chain and key.

        The next connection then builds a new SSL context.
        """
        stem = f"{self.folder / str(self.name)}"
        chain = load_all(Path(f"{stem}.pem"))
        if identity_of(chain[0]) is None:
            raise UserError(
                f"{stem}.pem has no DIDA identity: issue it with dida ca issue,"
                " or with the subject alternative name URI:dida://CLUSTER/KIND/ID"
            )
        key = load_key(Path(f"{stem}.key"))
        if key.public_key() != chain[0].public_key():
            raise UserError(f"{stem}.key is not the key of {self.name}.pem: see dida ca issue")
        try:
            _present(SSL.Context(SSL.TLS_METHOD), chain, key)
        except SSL.Error as problem:
            reason = ", ".join(each[-1] for each in problem.args[0])
            raise UserError(f"{stem}.pem can't be used ({reason}): issue a stronger certificate") from None
        self._key, self._server = key, None
        return chain

    @property
    def problem(self) -> str:
        """Return why the newest certificate or CA bundle is not used; empty if they are."""
        return self._chain.problem or self._trusted.problem or (self.public.files.problem if self.public else "")

    @property
    def revoked(self) -> frozenset[str] | None:
        """The hashes of the revoked keys, or None if the folder had no revocation list when this object was created."""
        return self._revoked.value() if self._revoked is not None else None

    @property
    def certificate(self) -> x509.Certificate:
        return self._chain.value()[0]

    @property
    def identity(self) -> Identity | None:
        """Who this process is; None if it has no certificate."""
        return identity_of(self.certificate) if self.name is not None else None

    @property
    def authority(self) -> tuple[str, str]:
        """The trusted certificates, in PEM, and the name of the cluster."""
        return "".join(each.public_bytes(Encoding.PEM).decode() for each in self._trusted.value()), self._cluster or ""

    @property
    def _cluster(self) -> str | None:
        return identity.cluster if (identity := self.identity) else cluster_named_by(self._trusted.value())

    @property
    def ends(self) -> datetime:
        """The earliest expiry time among the certificate and its issuers."""
        return min(self.certificate.not_valid_after_utc, self.issuer.not_valid_after_utc)

    @property
    def issuer(self) -> x509.Certificate:
        """The CA certificate that expires first among those on which this process's certificate depends."""
        return _first_issuer_to_expire(*self._chain.value(), *self._trusted.value())

    def _context(self, chain: list[x509.Certificate], trusted: list[x509.Certificate], key: Any = None) -> SSL.Context:
        context = _trusting(trusted)
        if self.name is not None:
            _present(context, chain, key or self._key)
        return context

    def server(self) -> SSL.Context:
        """Return the context for connections from others."""
        chain, trusted = self._chain.value(), self._trusted.value()
        if self._server is None:
            self._server = self._context(chain, trusted)
            self._server.set_verify(SSL.VERIFY_PEER, _trusted)
            if self.public is not None:
                self._server.set_tlsext_servername_callback(self._choose_certificate)
        return self._server

    def _choose_certificate(self, connection: SSL.Connection) -> None:
        if self.public is not None and (connection.get_servername() or b"").lower() == self.public.name.encode():
            chain, key = self.public.files.value()
            context = self._context(chain, self._trusted.value(), key)
            context.set_verify(SSL.VERIFY_PEER, _trusted)
            connection.set_context(context)

    def client(self, host: str, refuse: Callable[[str], None]) -> SSL.Context:
        """Return the SSL context for a connection to `host`. If the server is rejected, `refuse` gets the reason."""
        context = self._context(self._chain.value(), self._trusted.value())
        context.set_verify(SSL.VERIFY_PEER, partial(_is_node_at, host, self._cluster, lambda: self.revoked, refuse))
        return context


class FetchedAuthority:
    """The credentials of a client without TLS files: only the CA certificate that its token pins."""

    def __init__(self, pem: str) -> None:
        self._trusted = [x509.load_pem_x509_certificate(pem.encode())]
        self.ends = self._trusted[0].not_valid_after_utc.timestamp()
        """The Unix time at which the certificate expires."""

    def client(self, host: str, refuse: Callable[[str], None]) -> SSL.Context:
        """Return the SSL context for a connection to `host`. If the server is rejected, `refuse` gets the reason."""
        context = _trusting(self._trusted)
        cluster = cluster_named_by(self._trusted)
        context.set_verify(SSL.VERIFY_PEER, partial(_is_node_at, host, cluster, lambda: None, refuse))
        return context


def _trusting(trusted: list[x509.Certificate]) -> SSL.Context:
    context = SSL.Context(SSL.TLS_METHOD)
    context.set_min_proto_version(SSL.TLS1_3_VERSION)
    context.set_options(SSL.OP_NO_TICKET)
    context.set_session_cache_mode(SSL.SESS_CACHE_OFF)
    context.set_mode(SSL.MODE_RELEASE_BUFFERS)  # an idle connection takes 34 KiB less
    store = context.get_cert_store()
    assert store is not None
    store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)  # an intermediate in ca.pem needs no root
    for authority in trusted:
        store.add_cert(crypto.X509.from_cryptography(authority))
    return context


@lru_cache(maxsize=1)  # every `status` asks, and finding the issuers verifies signatures
def _first_issuer_to_expire(certificate: x509.Certificate, *others: x509.Certificate) -> x509.Certificate:
    return min(issuers_of(certificate, others), key=lambda each: each.not_valid_after_utc, default=certificate)


def _present(context: SSL.Context, chain: list[x509.Certificate], key: Any) -> None:
    context.use_certificate(chain[0])
    for intermediate in chain[1:]:
        context.add_extra_chain_cert(intermediate)
    context.use_privatekey(key)


def _trusted(connection: SSL.Connection, found: crypto.X509, error: int, depth: int, ok: int) -> bool:
    return bool(ok)


def _is_node_at(
    host: str,
    cluster: str | None,
    revoked: Callable[[], Container[str] | None],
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
    if (keys := revoked()) and key_hash(found.to_cryptography().public_key()) in keys:
        problem = f"{host} has been removed from the cluster"
    if problem:
        refuse(problem)
    return not problem


def _reason(error: int) -> str:
    reasons = {10: "it has expired", 9: "it is not valid yet", 26: "its extended key usage lacks serverAuth"}
    return reasons.get(error, "another authority has issued it")


def why_not(certificate: x509.Certificate, host: str, cluster: str | None) -> str:
    """Return why a certificate does not name a node of `cluster` at `host`, or an empty string if it does.

    This checks neither the certificate's issuer nor its expiry.
    """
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
    except (VerificationError, CertificateError):
        return f"{identity} has no certificate for {host}: issue one with --host {host}"
    return ""


def _is_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
