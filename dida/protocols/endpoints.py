"""Twisted's endpoints, for an environment that may have only a part of what Twisted needs for TLS.

Twisted takes an installed pyOpenSSL to mean that service_identity is there too, and otherwise cannot import its
endpoints at all. They are then imported as if pyOpenSSL were absent. The application can still import it afterwards.
"""

from importlib import import_module

from dida.protocols.optional_tls import import_without_tls

try:
    import_module("twisted.internet.endpoints")
except ImportError:
    import_without_tls("twisted.internet.endpoints")

from twisted.application.internet import ClientService  # noqa: TID251
from twisted.internet.endpoints import HostnameEndpoint, connectProtocol  # noqa: TID251

__all__ = ["ClientService", "HostnameEndpoint", "connectProtocol"]
