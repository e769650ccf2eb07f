"""Encrypts a system's keys and tokens with AES-256-GCM, under a key that scrypt derives from a passphrase."""

from __future__ import annotations

import os
from typing import Any

import msgspec

from dida.base import decoding
from dida.errors import UserError
from dida.protocols.security.client import require_tls
from dida.protocols.wire.backups import Secrets

PASSPHRASE = "DIDA_BACKUP_PASSPHRASE"  # noqa: S105 - the name of a variable
SALT_BYTES = 16
NONCE = bytes(12)
"""The AES-GCM nonce. It can be constant, because every message has its own salt and therefore its own key."""


def _cipher(passphrase: str, salt: bytes) -> Any:
    require_tls()
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM
    from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

    return AESGCM(Scrypt(salt, length=32, n=2**15, r=8, p=3).derive(os.fsencode(passphrase)))


def encrypt(secrets: Secrets, passphrase: str, authority: str) -> bytes:
    """Encrypt the secrets with a passphrase. Decryption also needs `authority`, the same CA certificate."""
    salt = os.urandom(SALT_BYTES)
    return salt + bytes(_cipher(passphrase, salt).encrypt(NONCE, msgspec.json.encode(secrets), authority.encode()))


def decrypt(encrypted: bytes, passphrase: str, authority: str) -> Secrets:
    """Return the secrets. Raises UserError if the passphrase is missing or wrong."""
    otherwise = "or give --new-cluster, which every machine must then join"
    if not passphrase:
        raise UserError(f"the keys in this backup are encrypted: set {PASSPHRASE} to its passphrase, {otherwise}")
    cipher = _cipher(passphrase, encrypted[:SALT_BYTES])
    from cryptography.exceptions import InvalidTag

    try:
        return decoding.decode(cipher.decrypt(NONCE, encrypted[SALT_BYTES:], authority.encode()), type=Secrets)
    except InvalidTag:
        raise UserError(f"{PASSPHRASE} is the wrong passphrase for this backup: correct it, {otherwise}") from None


def is_key_of(authority: str, key: str) -> bool:
    """Return True if `key` is the private key of one of the certificates in `authority`. Both are in PEM."""
    require_tls()
    from cryptography import x509
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    try:
        certificates = x509.load_pem_x509_certificates(authority.encode())
    except ValueError:  # then nothing speaks against the key
        return bool(key)
    try:
        public_key = load_pem_private_key(key.encode(), None).public_key()
    except (TypeError, ValueError, UnsupportedAlgorithm):
        return False
    return any(each.public_key() == public_key for each in certificates)
