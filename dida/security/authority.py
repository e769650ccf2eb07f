"""The authority of a cluster: a folder with `ca.pem` and `ca.key`, and the certificates that it has issued.

`ID.pem` and `ID.key` are what node ID, or a person, presents. The files are PEM, as other tools read them. The key of
the authority is needed by `dida ca` alone, on no node.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from datetime import datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from urllib.parse import quote

from attrs import frozen
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from dida.disk.folder import sync_folder
from dida.errors import UserError, shown
from dida.security.files import write
from dida.security.identity import Identity, cluster_in

CA = "ca"
"""The name of the authority's own files."""
AUTHORITY_DAYS = 3650
DAYS = 365
"""For how long a certificate is valid, in days."""
CLOCKS_DIFFER = timedelta(hours=1)
"""A certificate is valid from so long ago on."""
LOCAL = ("localhost", "127.0.0.1", "::1")
"""The hosts of a node that only this machine reaches."""
RULES = x509.KeyUsage(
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
    """A certificate, as people see it."""

    file: Path
    identity: Identity | None
    """None: it is the authority's own."""
    hosts: tuple[str, ...]
    ends: datetime


def create(folder: Path, cluster: str, now: datetime) -> Path:
    """Make an authority in a folder; UserError if there is one."""
    if (folder / f"{CA}.key").exists() or (folder / f"{CA}.pem").exists():
        raise UserError(f"{folder} has an authority already: dida ca show lists what it has issued")
    missing = [each for each in (folder, *folder.parents) if not each.exists()]
    folder.mkdir(parents=True, exist_ok=True)
    for each in missing:
        sync_folder(each.parent)
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"DIDA cluster {cluster}"[:64])])
    builder = _builder(name, name, key, now, AUTHORITY_DAYS).add_extension(
        x509.BasicConstraints(True, 0), critical=True
    )
    usage = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(f"dida://{quote(cluster, safe='')}")])
    builder = builder.add_extension(names, critical=False)
    certificate = builder.add_extension(usage, critical=True).sign(key, SHA256())
    _write_pair(folder, CA, key, certificate)
    return folder / f"{CA}.pem"


def issue(folder: Path, identity: Identity, now: datetime, hosts: Iterable[str] = (), days: int = DAYS) -> Path:
    """Issue a certificate with a new key, in place of an older one; UserError if the authority is not there.

    `hosts`: names and addresses at which others reach a node; none: this machine alone reaches it.
    """
    authority, authority_key = _authority(folder)
    if identity.id == CA or not re.fullmatch(r"[^/.][^/]{0,99}", identity.id):
        raise UserError(f"no certificate can have the id {shown(identity.id)}: its files would have that name")
    path = folder / f"{identity.id}.pem"
    if path.exists() and (known := look(path).identity) is not None and known.kind != identity.kind:
        raise UserError(f"{path} belongs to the {known.kind} {known.id}: choose another id")
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, identity.id[:64])])
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(str(identity))]
    if identity.is_node:
        names += [_host(host) for host in dict.fromkeys(hosts or LOCAL)]
    uses = [ExtendedKeyUsageOID.CLIENT_AUTH, *([ExtendedKeyUsageOID.SERVER_AUTH] if identity.is_node else [])]
    certificate = (
        _builder(name, authority.subject, key, now, days)
        .add_extension(x509.BasicConstraints(False, None), critical=True)
        .add_extension(RULES, critical=True)
        .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(authority_key.public_key()),
            critical=False,
        )
        .sign(authority_key, SHA256())
    )
    _write_pair(folder, identity.id, key, certificate)
    return folder / f"{identity.id}.pem"


def renew(folder: Path, id: str, now: datetime, days: int = DAYS) -> Path:
    """Issue the certificate of `id` again, with a new key, for the same identity and hosts."""
    path = folder / f"{id}.pem"
    known = look(path)
    if known.identity is None:
        raise UserError(f"{path} is the authority's own: make a new authority, and issue all certificates again")
    return issue(folder, known.identity, now, known.hosts, days)


def look(path: Path) -> Issued:
    """Return what a certificate says; UserError if the file has none."""
    certificate = load(path)
    names = _names(certificate)
    hosts = [str(host) for kind in (x509.DNSName, x509.IPAddress) for host in names.get_values_for_type(kind)]
    return Issued(path, identity_of(certificate), tuple(hosts), certificate.not_valid_after_utc)


def cluster_of(folder: Path) -> str:
    """Return the name of the cluster whose authority is in a folder; UserError if there is none."""
    if not (folder / f"{CA}.pem").exists():
        raise UserError(f"{folder} has no authority: create one with dida ca init, or pass --folder")
    uris = _names(load(folder / f"{CA}.pem")).get_values_for_type(x509.UniformResourceIdentifier)
    return cluster_in(uris[0]) if uris else "dida"


def issued_in(folder: Path) -> list[Issued]:
    """Return the certificates in a folder, that of the authority first."""
    cluster_of(folder)
    found = [look(path) for path in sorted(folder.glob("*.pem"))]
    return sorted(found, key=lambda each: each.identity is not None)


def load(path: Path) -> x509.Certificate:
    """Read a certificate; UserError if the file has none."""
    try:
        return x509.load_pem_x509_certificate(path.read_bytes())
    except OSError as problem:
        raise UserError(f"cannot read {path}: {(problem.strerror or '').lower()}: see dida ca issue") from None
    except ValueError:
        raise UserError(f"{path} has no certificate in PEM") from None


def identity_of(certificate: x509.Certificate) -> Identity | None:
    """Return who a certificate says it is of; None if it does not say."""
    for uri in _names(certificate).get_values_for_type(x509.UniformResourceIdentifier):
        try:
            return Identity.parse(uri)
        except UserError:
            continue
    return None


def _names(certificate: x509.Certificate) -> x509.SubjectAlternativeName:
    try:
        return certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return x509.SubjectAlternativeName([])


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
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, now: datetime, days: int
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCKS_DIFFER)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _authority(folder: Path) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    certificate = load(folder / f"{CA}.pem")
    try:
        key = load_pem_private_key((folder / f"{CA}.key").read_bytes(), None)
    except OSError:
        raise UserError(f"{folder} has no {CA}.key: issue certificates where you ran dida ca init") from None
    except (ValueError, TypeError):
        raise UserError(f"{folder / f'{CA}.key'} has no key in PEM") from None
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    return certificate, key


def _write_pair(folder: Path, name: str, key: ec.EllipticCurvePrivateKey, certificate: x509.Certificate) -> None:
    secret = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    write(folder / f"{name}.key", secret, 0o600)
    write(folder / f"{name}.pem", certificate.public_bytes(Encoding.PEM))
