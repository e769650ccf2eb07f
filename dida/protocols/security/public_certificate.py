"""An ordinary certificate that a gateway presents for its public name, so that browsers need not trust the cluster."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from cryptography import x509
from service_identity import CertificateError, VerificationError
from service_identity.cryptography import verify_certificate_hostname

from dida.errors import UserError, shown
from dida.protocols.security.authority import load_all, load_key
from dida.protocols.security.files import Watched

EXPIRY_WARNING_SECONDS = 14 * 86_400.0
"""How many seconds before a certificate's expiry the warnings begin.

For a short-lived certificate, they begin only in the last fifth of its lifetime.
"""


class PublicCertificate:
    """A gateway's certificate and key for its public host name. Renewed files are used from the next connection on.

    The constructor raises UserError if the files are invalid.
    """

    def __init__(self, name: str, certificate: Path, key: Path) -> None:
        self.name = name.lower()
        self._certificate = certificate
        self._key = key
        self.files = Watched(certificate, self._load)

    def problems(self, now: float) -> list[str]:
        """Return warnings about the certificate.

        There is a warning if it is not valid now or expires soon, and another if its renewed files cannot be used.
        """
        chain, _ = self.files.value()
        begins = chain[0].not_valid_before_utc
        ends = chain[0].not_valid_after_utc
        left = ends.timestamp() - now
        what = f"public certificate for {self.name}"
        found = [f"the new {what} is not used: {self.files.problem}"] if self.files.problem else []
        if now < begins.timestamp():
            found.append(f"the {what} is not valid until {begins:%Y-%m-%d %H:%M} UTC: check the clock")
        elif left < min(EXPIRY_WARNING_SECONDS, (ends - begins).total_seconds() / 5):
            found.append(f"the {what} {'expires' if left > 0 else 'expired'} on {ends:%Y-%m-%d}: renew it")
        return found

    def _load(self, content: bytes) -> tuple[list[x509.Certificate], Any]:
        chain = load_all(self._certificate)
        key = load_key(self._key)
        if key.public_key() != chain[0].public_key():
            raise UserError(f"{self._key} is not the key of {self._certificate}: correct --public-key")
        try:
            verify_certificate_hostname(chain[0], self.name)
        except (VerificationError, CertificateError, ValueError):
            text = f"{self._certificate} is not for the host name {shown(self.name)}"
            raise UserError(f"{text}: correct --public-name") from None
        return chain, key
