"""Imports Twisted as if pyOpenSSL were not installed.

Twisted loads pyOpenSSL and cryptography wherever it finds them, for the TLS of its reactor and its endpoints. DIDA's
own TLS needs neither of those parts: it imports `twisted.protocols.tls` once it has certificates, which still works.
"""

from __future__ import annotations

import sys
from importlib import import_module

TWISTED_CORE = ("twisted.internet.endpoints", "twisted.internet.posixbase", "twisted.internet.tcp")
"""The modules that every node needs, and that would load pyOpenSSL."""


def import_without_tls(*modules: str) -> None:
    """Import modules as if pyOpenSSL were not installed. pyOpenSSL can still be imported afterwards.

    Do not use this to save memory in a process that runs users' code, since that code may need `connectSSL`.
    """
    hidden = {name: sys.modules.pop(name, None) for name in ("OpenSSL", "OpenSSL.SSL")}
    sys.modules.update(dict.fromkeys(hidden))  # type: ignore[arg-type]  # None makes an import fail
    try:
        for module in modules:
            import_module(module)
    finally:
        for name, earlier in hidden.items():
            del sys.modules[name]
            if earlier is not None:
                sys.modules[name] = earlier


def import_twisted_lightly(*more: str) -> None:
    """Import Twisted's core and the modules in `more` without TLS support, unless pyOpenSSL is already loaded."""
    if "OpenSSL" not in sys.modules:
        import_without_tls(*TWISTED_CORE, *more)
