"""A cluster's certificate authority (CA): a folder with `ca.pem`, `ca.key` and the certificates that it has issued.

`ID.pem` and `ID.key` are the certificate and key of the node or person ID. The files are PEM, so other tools can read
them. The CA's key is needed by `dida ca`, and by the servers of a cluster (`dida.machine.cluster.registrar`).
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from urllib.parse import quote

from attrs import frozen
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
    load_pem_public_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dida.base.fsync import sync_parents
from dida.base.ownership import make_directory
from dida.errors import BadRequest, UserError, shown
from dida.protocols.security.client import encrypted
from dida.protocols.security.files import alone_in, write
from dida.protocols.security.identity import Identity, cluster_in

CA = "ca"
"""The base name of the CA's own certificate and key files."""
CA_VALID_FROM = datetime(2015, 1, 1, tzinfo=UTC)
"""The fixed date from which every new CA certificate is valid.

The certificate must work even if the clock was wrong when it was created.
"""
CA_VALID_UNTIL = datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC)
"""The end of every new CA certificate. This date means that it never expires (RFC 5280, section 4.1.2.5)."""
CERTIFICATE_DAYS = 365
"""The default lifetime, in days, of a certificate from `issue` or `renew`."""
CLOCK_SKEW_ALLOWANCE = timedelta(hours=1)
"""How far a new certificate's validity is backdated, to allow for clock skew."""
LOOPBACK_HOSTS = ("localhost", "127.0.0.1", "::1")
"""The default hosts in a node's certificate, by which only this machine can reach the node."""
_CA_NAME = "DIDA cluster "
_TOKEN_URI = "dida-token:"  # noqa: S105 - a URI scheme
_EDWARDS = (ed25519.Ed25519PrivateKey, ed448.Ed448PrivateKey)
"""The types of keys that sign without a separate hash algorithm."""
CERTIFICATE_KEY_USAGE = x509.KeyUsage(
    digital_signature=True,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=False,
    crl_sign=False,
    encipher_only=False,
    decipher_only=False,
)


@frozen
class Issued:
    """A summary of a certificate: its file, identity, hosts and expiry."""

    file: Path
    identity: Identity | None
    """The identity in the certificate, or None if it states none, as the CA's own certificate does."""
    hosts: tuple[str, ...]
    ends: datetime
    begins: datetime


def create(folder: Path, cluster: str, now: datetime, key: ec.EllipticCurvePrivateKey | None = None) -> Path:
    """Create a CA in a folder, with `key` or a new key, and return its certificate's path.

    Raises UserError if the folder has a CA already. If a power cut has left a key without its certificate, that key is
    used, and never replaced.
    """
    has_key = (folder / f"{CA}.key").exists()
    if (folder / f"{CA}.pem").exists() or (has_key and key is not None):
        raise UserError(f"{folder} has an authority already: dida ca show lists what it has issued")
    if has_key:
        key = load_key(folder / f"{CA}.key")
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            raise UserError(f"{folder} has the {CA}.key of another tool: add its certificate as {CA}.pem")

    make_directory(folder, parents=True)
    sync_parents(folder)
    key = key or ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"{_CA_NAME}{cluster}"[:64])])
    certificate = ca_builder(name, key.public_key(), [f"dida://{quote(cluster, safe='')}"]).sign(key, SHA256())
    _write_pair(folder, CA, key, certificate.public_bytes(Encoding.PEM))
    return folder / f"{CA}.pem"


def ca_builder(name: x509.Name, key: Any, uris: Iterable[str]) -> x509.CertificateBuilder:
    """Return the unsigned certificate of a CA with that public key. It never expires."""
    usage = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
    return (
        _builder(name, name, key, CA_VALID_FROM, CA_VALID_UNTIL - CA_VALID_FROM)
        .add_extension(x509.BasicConstraints(True, 0), critical=True)
        .add_extension(x509.SubjectAlternativeName(map(x509.UniformResourceIdentifier, uris)), critical=False)
        .add_extension(usage, critical=True)
    )


def is_made_by_dida(certificate: x509.Certificate) -> bool:
    """Return True if a CA's certificate comes from `create`, and not from another tool."""
    names = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return certificate.issuer == certificate.subject and any(str(name.value).startswith(_CA_NAME) for name in names)


def issue(
    folder: Path, identity: Identity, now: datetime, hosts: Iterable[str] = (), days: int = CERTIFICATE_DAYS
) -> Path:
    """Issue a certificate with a new key, replacing an older one of the same id and kind, and return its path.

    `hosts` are the names and addresses at which others reach a node, by default only those of localhost. Raises
    UserError if the folder has no CA, or if the id is invalid or belongs to another kind.
    """
    certificate_and_key(folder)
    if identity.id == CA or not re.fullmatch(r"[^/.][^/]{0,99}", identity.id):
        raise UserError(f"no certificate can have the id {shown(identity.id)}: its files would have that name")
    path = folder / f"{identity.id}.pem"
    if path.exists() and (known := look(path).identity) is not None and known.kind != identity.kind:
        raise UserError(f"{path} belongs to the {known.kind} {known.id}: choose another id")
    key = ec.generate_private_key(ec.SECP256R1())
    chain = certify(folder, identity, key.public_key(), now, timedelta(days), hosts)
    with alone_in(folder):
        _write_pair(folder, identity.id, key, chain)
    return path


def certify(
    folder: Path,
    identity: Identity,
    key: Any,
    now: datetime,
    lifetime: timedelta,
    hosts: Iterable[str],
    token_tag: str = "",
) -> bytes:
    """Return a certificate for a public key, with any intermediates, in PEM.

    With a `token_tag`, nodes accept it only while that token is valid.
    """
    authority, authority_key = certificate_and_key(folder)
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, identity.id[:64])])
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(str(identity))]
    if token_tag:
        names.append(x509.UniformResourceIdentifier(_TOKEN_URI + token_tag))
    if identity.is_node:
        names += [_host(host) for host in dict.fromkeys(hosts or LOOPBACK_HOSTS)]
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if identity.is_node else [])]
    certificate = (
        _builder(name, authority.subject, key, now, lifetime)
        .add_extension(x509.BasicConstraints(False, None), critical=True)
        .add_extension(CERTIFICATE_KEY_USAGE, critical=True)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(_key_identifier(authority), critical=False)
        .sign(authority_key, None if isinstance(authority_key, _EDWARDS) else SHA256())
    )
    issuers = issuers_of(certificate, [authority, *load_all(folder / f"{CA}.pem")])
    chain = (certificate, *(each for each in issuers if each.issuer != each.subject))
    return b"".join(each.public_bytes(Encoding.PEM) for each in chain)


def parse_public_key(text: str) -> Any:
    """Parse the PEM public key for which a peer requests a certificate. Raises BadRequest unless it is a P-256 key."""
    with suppress(ValueError, UnsupportedAlgorithm):
        key = load_pem_public_key(text.encode())
        if isinstance(key, ec.EllipticCurvePublicKey) and isinstance(key.curve, ec.SECP256R1):
            return key
    raise BadRequest("the key must be a public P-256 key in PEM")


def key_hash(key: Any) -> str:
    """Return the fingerprint of a public key: 32 hex digits of its SHA-256."""
    return sha256(key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)).hexdigest()[:32]


def renew(folder: Path, id: str, now: datetime, days: int = CERTIFICATE_DAYS) -> Path:
    """Issue the certificate of `id` again, with a new key, for the same identity and hosts."""
    path = folder / f"{id}.pem"
    known = look(path)
    if known.identity is None:
        raise UserError(f"{path} states no DIDA identity: renew it with the tool that has made it")
    return issue(folder, known.identity, now, known.hosts, days)


def extend(path: Path, identity: Identity, hosts: Iterable[str], now: datetime) -> None:
    """Issue a certificate again for its present key.

    Only one file changes, so a process that starts meanwhile cannot read a certificate and a key that do not match.
    """
    with alone_in(path.parent):
        key = load_key(path.with_suffix(".key")).public_key()
        write(path, certify(path.parent, identity, key, now, timedelta(CERTIFICATE_DAYS), hosts))


def look(path: Path) -> Issued:
    """Read a certificate file and return its summary. Raises UserError if it has no certificate."""
    return _issued(path, load(path))


def _issued(path: Path, certificate: x509.Certificate) -> Issued:
    hosts = names_in(certificate, x509.DNSName) + names_in(certificate, x509.IPAddress)
    ends, begins = certificate.not_valid_after_utc, certificate.not_valid_before_utc
    return Issued(path, identity_of(certificate), tuple(hosts), ends, begins)


def cluster_of(folder: Path) -> str:
    """Return the name of the cluster whose authority is in a folder; UserError if there is none."""
    if (folder / f"{CA}.pem").exists() and (named := cluster_named_by(load_all(folder / f"{CA}.pem"))):
        return named
    return next((each.identity.cluster for each in issued_in(folder) if each.identity), "dida")


def cluster_named_by(authorities: Iterable[x509.Certificate]) -> str | None:
    """Return the cluster name in the given CA certificates, or None if they have none.

    Certificates that other tools have made usually have none.
    """
    uris = (uri for each in authorities for uri in names_in(each))
    return next(filter(None, map(cluster_in, uris)), None)


def issued_in(folder: Path) -> list[Issued]:
    """Return the certificates in a folder, those of the authority first."""
    if not (bundle := folder / f"{CA}.pem").exists():
        raise UserError(f"{folder} has no authority: create one with dida ca init, or pass --folder")
    found = [_issued(bundle, each) for each in load_all(bundle)]
    found += [look(path) for path in sorted(folder.glob("*.pem")) if path != bundle and not _is_other_pem(path)]
    return sorted(found, key=lambda each: each.identity is not None)


def _is_other_pem(path: Path) -> bool:
    """Return True for a key or a signing request, which other tools also name *.pem."""
    try:
        text = path.read_bytes()
    except OSError:
        return False  # loading reports it
    return b"-----BEGIN " in text and b"CERTIFICATE-----" not in text


def issuers_of(certificate: x509.Certificate, candidates: Iterable[x509.Certificate]) -> list[x509.Certificate]:
    """Return the chain of a certificate's issuers among `candidates`, from the direct issuer towards the root.

    If a CA has been renewed, the certificate that expires later is chosen.
    """
    rest = sorted(candidates, key=lambda each: each.not_valid_after_utc, reverse=True)
    for issuer in rest if certificate.issuer != certificate.subject else ():
        if has_issued(issuer, certificate):
            return [issuer, *issuers_of(issuer, (each for each in rest if each != issuer))]
    return []


def has_issued(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    """Return True if `certificate` names that issuer, and is signed with its key."""
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def load_key(path: Path) -> Any:
    """Read a private key of any type; UserError if the file has no usable one."""
    try:
        return load_pem_private_key(path.read_bytes(), None)
    except TypeError:
        raise encrypted(path) from None
    except (OSError, ValueError, UnsupportedAlgorithm):
        raise UserError(f"{path} is missing, or has no key in PEM: see dida ca issue") from None


def load(path: Path) -> x509.Certificate:
    """Read a file's first certificate; UserError if it has none."""
    return load_all(path)[0]


def load_all(path: Path) -> list[x509.Certificate]:
    """Read all certificates in a file; UserError if it has none."""
    try:
        return x509.load_pem_x509_certificates(path.read_bytes())
    except OSError as problem:
        raise UserError(f"cannot read {path}: {(problem.strerror or '').lower()}: see dida ca issue") from None
    except ValueError:
        raise UserError(f"{path} has no certificate in PEM") from None


def identity_of(certificate: x509.Certificate) -> Identity | None:
    """Return the DIDA identity that a certificate states, or None if it states none."""
    for uri in names_in(certificate):
        try:
            return Identity.parse(uri)
        except UserError:
            continue
    return None


def token_tag_of(certificate: x509.Certificate) -> str:
    """Return the tag that identifies the token for which a certificate was issued, or an empty string."""
    return next((uri.removeprefix(_TOKEN_URI) for uri in names_in(certificate) if uri.startswith(_TOKEN_URI)), "")


def names_in(certificate: x509.Certificate, kind: Any = x509.UniformResourceIdentifier) -> list[str]:
    """Return a certificate's subject alternative names of one kind."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return list(map(str, names.get_values_for_type(kind)))


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        pass
    try:
        return x509.DNSName(host)
    except ValueError:
        raise UserError(f"invalid host {host!r}: expected a name in ASCII, or an address") from None


def _builder(
    subject: x509.Name, issuer: x509.Name, key: Any, now: datetime, lifetime: timedelta
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW_ALLOWANCE)
        .not_valid_after(now + lifetime)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def certificate_and_key(folder: Path) -> tuple[x509.Certificate, Any]:
    """Return the CA's certificate and its private key.

    If `ca.pem` has several certificates, the one that matches the key is returned.
    """
    certificates = load_all(folder / f"{CA}.pem")
    if not (path := folder / f"{CA}.key").exists():
        raise UserError(f"{folder} has no {CA}.key: issue certificates where you ran dida ca init")
    key = load_key(path)
    for certificate in certificates:
        if certificate.public_key() == key.public_key():
            return certificate, key
    raise UserError(f"{path} is not the key of any certificate in {CA}.pem: add its certificate to that file")


def _key_identifier(authority: Any) -> x509.AuthorityKeyIdentifier:
    """Return the extension that identifies the CA's key in an issued certificate.

    It copies the CA's own identifier if there is one, because tools compute it in different ways.
    """
    try:
        own = authority.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.public_key())
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)


def secret_of(key: ec.EllipticCurvePrivateKey) -> bytes:
    """Return a private key in PEM."""
    return key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _write_pair(folder: Path, name: str, key: ec.EllipticCurvePrivateKey, chain: bytes) -> None:
    write(folder / f"{name}.key", secret_of(key), 0o600)
    write(folder / f"{name}.pem", chain)
