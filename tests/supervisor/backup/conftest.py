"""What the tests of backups share."""

import pytest
from cryptography.hazmat.primitives.kdf import scrypt

from dida.process.clock import utc
from dida.protocols.security import authority


@pytest.fixture
def cheap_keys(monkeypatch):
    """Derive keys from passphrases without the cost that protects them from guessing."""
    derivation = scrypt.Scrypt
    monkeypatch.setattr(scrypt, "Scrypt", lambda salt, **options: derivation(salt, **options | {"n": 2}))


@pytest.fixture(scope="session")
def one_authority(tmp_path_factory):
    return authority.create(tmp_path_factory.mktemp("trusted"), "tests", utc())


@pytest.fixture(autouse=True)
def _small_trust_store(one_authority, monkeypatch):
    """Keep each client of a bucket from loading all the system's certificates. It insists on one, even for HTTP."""
    monkeypatch.setenv("SSL_CERT_FILE", str(one_authority))
    monkeypatch.delenv("SSL_CERT_DIR", raising=False)
