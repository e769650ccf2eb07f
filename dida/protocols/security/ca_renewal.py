"""Renews the certificate of a CA that has an end, and recognises the renewal on other machines.

A renewal has the same key and subject, so whatever the CA has issued or signed stays valid. It also contains the CA's
original certificate. That one tells apart clusters whose keys come from the same secret, and names a cluster's backups.
"""

from __future__ import annotations

from base64 import urlsafe_b64decode
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from dida.errors import UserError
from dida.protocols.security import authority
from dida.protocols.security.expiry import WARNING_PERIOD
from dida.protocols.security.files import alone_in, write
from dida.protocols.security.pinning import to_text

_ORIGINAL_URI = "dida-original:"
"""The scheme of the subject alternative name that holds the original certificate, as DER in URL-safe base64."""


def renew(folder: Path) -> bool:
    """Replace the CA's certificate in a folder with one that never expires. Return False if it is such a one already.

    Raises UserError if the folder lacks the CA's key, or if another tool has made the CA.
    """
    path = folder / f"{authority.CA}.pem"
    old, key = authority.certificate_and_key(folder)
    if not authority.is_made_by_dida(old):
        raise UserError(f"another tool has made the CA in {path}: renew it with that tool")
    if old.not_valid_after_utc == authority.CA_VALID_UNTIL:
        return False

    uris = [uri for uri in authority.names_in(old) if not uri.startswith(_ORIGINAL_URI)]
    uris.append(_ORIGINAL_URI + to_text(original_of(old).public_bytes(Encoding.DER)))
    new = authority.ca_builder(old.subject, key.public_key(), uris).sign(key, SHA256())
    with alone_in(folder):
        write(path, as_pem(new if each == old else each for each in authority.load_all(path)).encode())
    return True


def is_due(folder: Path, now: datetime) -> bool:
    """Return True if a folder has the key of a CA that DIDA has made, and that CA is about to expire or has expired."""
    with suppress(UserError):
        certificate, _ = authority.certificate_and_key(folder)
        return authority.is_made_by_dida(certificate) and certificate.not_valid_after_utc < now + WARNING_PERIOD
    return False


def adopt(folder: Path, offered: str) -> None:
    """Save the renewal that `offered` has, if any, in a folder's `ca.pem`. Raises UserError if that file is unusable.

    `offered` is in PEM, and need not come from a trusted peer.
    """
    path = folder / f"{authority.CA}.pem"
    with alone_in(folder):
        known = authority.load_all(path)
        newest = [newer_of(each, offered) for each in known]
        if newest != known:
            write(path, as_pem(newest).encode())


def newer_of(known: x509.Certificate, offered: str) -> x509.Certificate:
    """Return the first certificate in the PEM text `offered` if it is a renewal of `known`, and otherwise `known`."""
    with suppress(ValueError, x509.InvalidVersion, x509.DuplicateExtension):
        new = x509.load_pem_x509_certificate(offered.encode())
        # The serial number makes all machines agree if two servers have renewed the CA at once.
        is_later = (new.not_valid_after_utc, new.serial_number) > (known.not_valid_after_utc, known.serial_number)
        has_same_key = authority.has_issued(known, new) and new.public_key() == known.public_key()
        if is_later and has_same_key and original_of(new) == original_of(known):
            return new
    return known


def original_of(certificate: x509.Certificate) -> x509.Certificate:
    """Return the certificate with which a CA was created, which is `certificate` itself unless that is a renewal."""
    for uri in authority.names_in(certificate):
        if uri.startswith(_ORIGINAL_URI):
            return x509.load_der_x509_certificate(urlsafe_b64decode(uri.removeprefix(_ORIGINAL_URI) + "=="))
    return certificate


def before_renewal(pem: str) -> str:
    """Return the text that a `ca.pem` had before its CA was renewed. Any other text is returned unchanged."""
    with suppress(ValueError):
        certificates = x509.load_pem_x509_certificates(pem.encode())
        originals = [original_of(each) for each in certificates]
        if originals != certificates:
            return as_pem(originals)
    return pem


def as_pem(certificates: Iterable[x509.Certificate]) -> str:
    """Return certificates as the text of a PEM file."""
    return "".join(each.public_bytes(Encoding.PEM).decode() for each in certificates)
