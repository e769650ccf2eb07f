"""The secret that the servers of `dida server` share, and all that is derived from it.

`dida secrets` works offline, and a server gets only the secret. So the authority's key and the first tokens are
functions of it (HMAC-SHA256, with one label each). Changing them would lock out every existing `dida.env`.
"""

from __future__ import annotations

import hmac
import os
import re

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from dida.errors import UserError
from dida.protocols.security.pinning import SECRET_PREFIX, pin_of_key, pinned_token, to_text
from dida.protocols.security.proofs import digest_of
from dida.protocols.security.tokens import TOKEN_RANDOM_BYTES, Token

VARIABLE = "DIDA_SERVER_SECRET"
FIRST_ROLES = ("worker", "runner", "admin")
"""The roles of a new cluster's initial tokens, which are also the tokens' names."""
_P256_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551


class ServerSecret:
    """The value of DIDA_SERVER_SECRET. The constructor raises UserError if it is missing or malformed."""

    def __init__(self, text: str) -> None:
        self._text = text.strip()
        if not re.fullmatch(re.escape(SECRET_PREFIX) + r"[\w-]{43}", self._text, re.ASCII):
            state = "invalid" if self._text else "missing"
            raise UserError(f"{VARIABLE} is {state}: set it to the value that dida secrets has printed")

    @classmethod
    def generate(cls) -> ServerSecret:
        """Return a new random secret."""
        return cls(SECRET_PREFIX + to_text(os.urandom(TOKEN_RANDOM_BYTES)))

    def derive(self, purpose: str) -> bytes:
        """Derive a 32-byte key for `purpose`. It reveals neither the secret nor the key for any other purpose."""
        return hmac.digest(self._text.encode(), f"dida {purpose}".encode(), "sha256")

    @property
    def authority_key(self) -> ec.EllipticCurvePrivateKey:
        """The private key of the cluster's authority."""
        number = int.from_bytes(self.derive("authority key")) % (_P256_ORDER - 1) + 1
        return ec.derive_private_key(number, ec.SECP256R1())

    def is_authority(self, certificate: x509.Certificate) -> bool:
        """Return True if a certificate has the key that is derived from this secret."""
        return certificate.public_key() == self.authority_key.public_key()

    @property
    def tokens(self) -> dict[str, str]:
        """The cluster's initial tokens, which are derived from the secret, by role."""
        pin = pin_of_key(self.authority_key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))
        return {role: pinned_token(pin, self.derive(f"{role} token")) for role in FIRST_ROLES}

    @property
    def token_lines(self) -> dict[str, bool]:
        """The initial tokens as lines of the token file, in the form that a new cluster's `Roster.tokens` has."""
        return {str(Token.with_role(digest_of(token), role, role)): True for role, token in self.tokens.items()}

    @property
    def variables(self) -> dict[str, str]:
        """The environment variables that `dida secrets` prints: the secret and the initial tokens."""
        return {VARIABLE: self._text} | {f"DIDA_{role.upper()}_TOKEN": token for role, token in self.tokens.items()}
