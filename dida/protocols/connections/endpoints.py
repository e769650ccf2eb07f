"""Imports Twisted's endpoints in a way that works even if only some of its TLS dependencies are installed.

If pyOpenSSL is installed, Twisted assumes that service_identity is too, and otherwise cannot import its endpoints at
all. They are then imported as if pyOpenSSL were absent. The application can still import pyOpenSSL afterwards.
"""

from importlib import import_module

from dida.protocols.connections.optional_tls import import_without_tls

try:
    import_module("twisted.internet.endpoints")
except ImportError:
    import_without_tls("twisted.internet.endpoints")

from twisted.application.internet import ClientService  # noqa: TID251
from twisted.internet.endpoints import HostnameEndpoint, connectProtocol  # noqa: TID251

__all__ = ["ClientService", "HostnameEndpoint", "connectProtocol"]
