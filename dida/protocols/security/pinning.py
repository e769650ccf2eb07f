"""Tokens that pin their cluster's certificate authority (CA), so that a client needs no `ca.pem`.

Such a token is `dida2.PIN.RANDOM`, where the pin is the SHA-256 of the CA's public key. Every node sends the CA's
certificate in its TLS handshake. A client takes it from a handshake after which it sends nothing, and from then on uses
it like a `ca.pem`. Clients may lack the cryptography package, so this module does without it.
"""

from __future__ import annotations

import re
from base64 import b64decode, urlsafe_b64encode
from contextlib import suppress
from hashlib import sha256
from math import inf
from typing import Any

from dida.base.addresses import Address
from dida.errors import Forbidden, UserError
from dida.process.clock import time_of_day, unix_time
from dida.protocols.connections.dialling import dial

PREFIX = "dida2."
SECRET_PREFIX = "dida-secret."  # noqa: S105 - what a server secret begins with
_TOKEN = re.compile(r"dida2\.([\w-]{43})\.[\w-]{43}", re.ASCII)
_CERTIFICATE = re.compile(r"-----BEGIN CERTIFICATE-----([^-]+)-----END CERTIFICATE-----")
_VERSION_TAG = 0xA0
REFETCH_SECONDS = 60.0
"""How many seconds before the end of a CA's certificate those who hold it begin to ask the nodes for a renewed one."""
_UTC_TIME_TAG = 0x17
_FIELDS_BEFORE_VALIDITY = 3
_FIELDS_BEFORE_KEY = 5
"""The number of required fields before the public key in a certificate (RFC 5280, section 4.1).

They are the serial number, signature algorithm, issuer, validity and subject.
"""


def to_text(data: bytes) -> str:
    """Return bytes in URL-safe base64, without padding."""
    return urlsafe_b64encode(data).decode().rstrip("=")


def pinned_token(pin: str, random: bytes) -> str:
    """Return a token for the authority with that pin."""
    return f"{PREFIX}{pin}.{to_text(random)}"


def pin_in(token: str) -> str:
    """Return the CA hash (pin) in a token, or an empty string if it has none. Raises UserError for a damaged token."""
    if SECRET_PREFIX in token:
        raise UserError("the servers' secret was given as a token: set DIDA_TOKEN to one of the tokens in dida.env")
    if PREFIX not in token:
        return ""
    match = _TOKEN.fullmatch(token)
    if match is None:
        raise UserError("the token is incomplete or has extra characters: copy it again, without quotes")
    return match[1]


def pin_of_key(public_key: bytes) -> str:
    """Return the pin of a SubjectPublicKeyInfo in DER."""
    return to_text(sha256(public_key).digest())


def pin_of(pem: str) -> str:
    """Return the pin of the first certificate in a text, or an empty string if it has no valid one."""
    with suppress(IndexError, ValueError):
        return pin_of_key(_field(_CERTIFICATE.findall(pem)[0], _FIELDS_BEFORE_KEY))
    return ""


def is_same_authority(one: str, other: str) -> bool:
    """Return True if two certificates in PEM are those of one CA, which is identified by its key."""
    return one == other or pin_of(one) == pin_of(other) != ""


def end_of(pem: str) -> float:
    """Return the Unix time at which the last of the certificates in a text expires, or infinity if that is unknown."""
    with suppress(IndexError, ValueError):
        return max(map(_end, _CERTIFICATE.findall(pem)))
    return inf


def is_ending(ends: float) -> bool:
    """Return True if it is time to ask for the renewal of a CA certificate that expires at that Unix time."""
    return time_of_day() >= ends - REFETCH_SECONDS


def _end(certificate: str) -> float:
    validity = _field(certificate, _FIELDS_BEFORE_VALIDITY)
    not_before, _ = _content(validity, 0)
    _, not_after = _content(validity, not_before)
    start, end = _content(validity, not_after)
    text = validity[start:end].decode()
    if validity[not_after] == _UTC_TIME_TAG:  # its years are 1950 to 2049
        text = ("20" if text < "50" else "19") + text
    return unix_time(f"{text[:8]}T{text[8:]}")


def _field(certificate: str, index: int) -> bytes:
    """Return one of the required fields of a certificate that is given in base64, as DER."""
    der = b64decode(certificate)
    signed_part, _ = _content(der, 0)
    position, _ = _content(der, signed_part)
    for _ in range(index + (der[position] == _VERSION_TAG)):
        _, position = _content(der, position)
    _, end = _content(der, position)
    return der[position:end]


def _content(der: bytes, position: int) -> tuple[int, int]:
    """Return where the content of the DER element at `position` starts and ends."""
    tag, length = der[position], der[position + 1]
    if tag & 0x1F == 0x1F or length == 0x80:  # OpenSSL accepts these BER forms, and would find another key
        raise ValueError("not DER")
    start = position + 2
    if length > 0x80:
        start += length - 0x80
        length = int.from_bytes(der[position + 2 : start])
    return start, start + length


class HandshakeTimeout(TimeoutError):
    """The TLS handshake timed out. The node had accepted the connection, so its host is up."""


def fetch_authority(address: Address, pin: str, timeout: float, handshake: float | None = None) -> str:
    """Fetch the CA certificate whose key has the hash `pin` from a node, and return it in PEM.

    Raises OSError, or Forbidden if the node has a different CA. `timeout` limits the time to connect. `handshake`
    limits the TLS handshake, and defaults to `timeout`.
    """
    import ssl

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with dial(address, timeout) as raw:
        raw.settimeout(handshake or timeout)
        try:
            with context.wrap_socket(raw) as secured:
                chain = _chain_of(secured)
        except TimeoutError:
            raise HandshakeTimeout("timed out") from None
    for certificate in chain:
        if pin_of(certificate) == pin:
            return certificate
    raise Forbidden(
        f"{address} has another authority than the token names, so the token was not sent:"
        " check that DIDA_URL and DIDA_TOKEN belong to the same cluster"
    )


def _chain_of(secured: Any) -> list[str]:
    import ssl

    if hasattr(secured, "get_unverified_chain"):  # public since Python 3.13
        return [ssl.DER_cert_to_PEM_cert(each) for each in secured.get_unverified_chain()]
    return [each.public_bytes() for each in secured._sslobj.get_unverified_chain() or ()]
