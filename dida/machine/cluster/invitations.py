"""Invitations: tokens that the cluster's authority has signed. Any server can check one without knowing of it.

Whoever joins verifies the server before sending the token, by that signature or by the hash of the authority's original
certificate, which the token also has.
"""

from __future__ import annotations

import os
import struct
from base64 import urlsafe_b64decode, urlsafe_b64encode
from contextlib import suppress
from hashlib import sha256
from typing import Any

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec import Struct

from dida.errors import UserError
from dida.protocols.wire.cluster import ROLES, Role

PREFIX = "dida1."
_BODY = struct.Struct(">32sBQ8s")
_INVITATION = b"dida invitation"


def sign(key: Any, purpose: bytes, *parts: bytes) -> str:
    """Sign `parts` with a private key. `purpose` is signed too, so the signature is valid for no other use."""
    return urlsafe_b64encode(key.sign(_message(purpose, parts), ec.ECDSA(SHA256()))).decode().rstrip("=")


def has_signed(public_key: Any, signature: str, purpose: bytes, *parts: bytes) -> bool:
    """Return True if `signature` is valid for this public key, purpose and parts."""
    with suppress(InvalidSignature, ValueError):
        if isinstance(public_key, ec.EllipticCurvePublicKey):
            public_key.verify(_decoded(signature), _message(purpose, parts), ec.ECDSA(SHA256()))
            return True
    return False


def _message(purpose: bytes, parts: tuple[bytes, ...]) -> bytes:
    return b"".join(len(each).to_bytes(4) + each for each in (purpose, *parts))


def _decoded(text: str) -> bytes:
    data = urlsafe_b64decode(text + "=" * (-len(text) % 4))
    if urlsafe_b64encode(data).decode().rstrip("=") != text:  # base64 ignores some changes
        raise ValueError("not canonical")
    return data


def fingerprint(authority: x509.Certificate) -> bytes:
    """Return the SHA-256 hash of the authority's certificate, which every invitation contains."""
    return sha256(authority.public_bytes(Encoding.DER)).digest()


class Invitation(Struct, frozen=True):
    """The parsed content of an invitation token."""

    authority: bytes
    role: Role
    expires: int
    """The expiry time, in seconds since 1970."""
    id: str
    signature: str

    @classmethod
    def parse(cls, token: str) -> Invitation:
        """Read a token without checking its signature. Raises UserError, which does not repeat the token."""
        with suppress(ValueError, IndexError, struct.error):
            prefix, body, signature = token.strip().split(".")
            authority, role, expires, id = _BODY.unpack(_decoded(body))
            if f"{prefix}." == PREFIX and signature:
                return cls(authority, ROLES[role], expires, id.hex(), signature)
        raise UserError("the token is invalid: copy the whole line that dida invite prints")

    @property
    def _body(self) -> bytes:
        return _BODY.pack(self.authority, ROLES.index(self.role), self.expires, bytes.fromhex(self.id))

    def is_for(self, authority: bytes) -> bool:
        """Return True if the invitation names this certificate authority, given in PEM, or is signed with its key."""
        certificate = x509.load_pem_x509_certificate(authority)
        return fingerprint(certificate) == self.authority or self.is_from(certificate)

    def is_from(self, authority: x509.Certificate) -> bool:
        """Return True if that authority has signed it."""
        return has_signed(authority.public_key(), self.signature, _INVITATION, self._body)


def invite(authority: x509.Certificate, key: Any, role: Role, expires: float) -> str:
    """Return a new signed invitation token for a role."""
    body = _BODY.pack(fingerprint(authority), ROLES.index(role), round(expires), os.urandom(8))
    return f"{PREFIX}{urlsafe_b64encode(body).decode().rstrip('=')}.{sign(key, _INVITATION, body)}"
