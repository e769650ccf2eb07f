"""Twisted's endpoints, for an environment that may have only a part of what Twisted needs for TLS.

Twisted takes an installed pyOpenSSL to mean that service_identity is there too, and otherwise cannot import its
endpoints at all. They are then imported as if pyOpenSSL were absent. The application can still import it afterwards.
"""

import sys
from importlib import import_module


def _import_without_tls() -> None:
    openssl = sys.modules.pop("OpenSSL.SSL", None)
    sys.modules["OpenSSL.SSL"] = None  # type: ignore[assignment]  # makes its import fail
    try:
        import_module("twisted.internet.endpoints")
    finally:
        del sys.modules["OpenSSL.SSL"]
        if openssl is not None:
            sys.modules["OpenSSL.SSL"] = openssl


try:
    import_module("twisted.internet.endpoints")
except ImportError:
    _import_without_tls()

from twisted.application.internet import ClientService  # noqa: E402, TID251
from twisted.internet.endpoints import HostnameEndpoint, connectProtocol  # noqa: E402, TID251

__all__ = ["ClientService", "HostnameEndpoint", "connectProtocol"]
