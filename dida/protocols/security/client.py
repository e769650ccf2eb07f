"""TLS for clients that do not use Twisted: how they authenticate, by certificate or token, and verify the nodes.

The files are those of a node's `--tls` folder. A client names either the folder with `ca.pem`, and then uses a token,
or a certificate in it, such as `tls/alice.pem`. A token that pins its CA needs no files
(`dida.protocols.security.pinning`).
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

from msgspec import Struct

from dida.base.addresses import Address, is_transient, split_urls
from dida.errors import UserError
from dida.protocols.security.identity import NODES, Identity, cluster_in
from dida.protocols.security.pinning import end_of, fetch_authority, is_ending, pin_in, pin_of
from dida.protocols.security.variables import secret_from

if TYPE_CHECKING:
    import ssl

TLS = "DIDA_TLS"
TOKEN = "DIDA_TOKEN"  # noqa: S105 - the name of a variable
TLS_PACKAGES = {"cryptography": "cryptography", "OpenSSL": "pyOpenSSL", "service_identity": "service_identity"}
"""The modules that certificates and TLS servers need, each with its name on PyPI."""


class Access(Struct):
    """A client's security settings: either no TLS, or an SSL context and perhaps a token."""

    context: ssl.SSLContext | None = None
    token: str | None = None
    cluster: str | None = None
    """The name of the cluster to which the nodes must belong, or None for any."""
    files: Path | None = None
    """The folder or certificate from which the SSL context was loaded."""
    stamp: tuple[object, ...] = ()
    """The inode, modification time and size of each TLS file when it was loaded, to detect changes."""
    kinds: tuple[str, ...] = ()
    """The kinds of nodes that the client accepts as its server. If it is empty, all kinds are accepted."""
    before_connecting: Callable[[], None] | None = None
    """A hook that is called before each new connection, to renew the certificate if that is due."""
    pin: str = ""
    """The hash of the CA's key, by which the CA's certificate is fetched if there is no `ca.pem`."""
    authority_ends: float = 0.0
    """The Unix time at which the pinned CA's certificate expires. Until it is fetched, this is 0."""

    @property
    def needs_authority(self) -> bool:
        """True if the pinned CA's certificate has not been fetched yet, or may have been renewed since."""
        return bool(self.pin) and is_ending(self.authority_ends)

    def learn_authority(self, address: Address, timeout: float, handshake: float | None = None) -> None:
        """Fetch the CA certificate from the node at `address`, unless a valid one is known.

        The certificate must match the hash in the token (`pin`). Raises OSError and Forbidden.
        """
        if self.needs_authority:
            authority = fetch_authority(address, self.pin, timeout, handshake)
            context = _verifying_context()
            context.load_verify_locations(cadata=authority)
            self.cluster = _cluster_of(context)
            self.context = context
            self.authority_ends = end_of(authority)

    @classmethod
    def pinned(cls, token: str) -> Access:
        """Return the settings for connecting with only a token. A token that pins no CA is dropped, and TLS is off."""
        pin = pin_in(token)
        return cls(_verifying_context(), token, pin=pin) if pin else cls()

    def current(self) -> ssl.SSLContext | None:
        """Return the context for a new connection, reloaded if its files have changed."""
        if self.before_connecting is not None:
            self.before_connecting()
        if self.files is not None and (stamp := _stamp(self.files)) != self.stamp:
            with suppress(UserError):  # a renewal is under way: the old pair works until both files are replaced
                self.context, self.stamp = _context(self.files), stamp
        return self.context

    @classmethod
    def given(cls, tls: str | os.PathLike[str] | None = None, token: str | None = None) -> Access:
        """Return the settings for the arguments, which default to DIDA_TLS and DIDA_TOKEN.

        Raises UserError if a file is missing or invalid.
        """
        where, token = tls or os.environ.get(TLS), (token or secret_from(TOKEN)).strip()
        if not where:
            return cls.pinned(token)
        stamp = _stamp(Path(where))
        context = _context(Path(where))
        return cls(context, token or None, _cluster_of(context), Path(where).absolute(), stamp)

    @classmethod
    def by(cls, authority: str, cluster: str) -> Access:
        """Return the settings for an anonymous client that trusts the CA certificate `authority`.

        Once that expires, the client fetches the CA's renewed certificate. If `authority` is empty, TLS is off.
        """
        if not authority:
            return cls()
        context = _verifying_context()
        context.load_verify_locations(cadata=authority)
        return cls(context, cluster=cluster or None, pin=pin_of(authority), authority_ends=end_of(authority))

    @classmethod
    def trusting_anybody(cls) -> Access:
        """Return settings for TLS without verification, to ask a server that is not trusted yet for public data."""
        import ssl

        context = _verifying_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        return cls(context)

    def check(self, host: str, certificate: Any, is_gateway: bool = False) -> Identity | None:
        """Return the identity in a server's certificate, or None if verification is off.

        `certificate` is the result of `getpeercert`. Raises UserError unless the server is a node of the cluster, and
        of an accepted kind (`kinds`). With `is_gateway`, a `dida worker` is refused too.
        """
        if self.context is not None and not self.context.verify_mode:
            return None
        names = dict.fromkeys(value for kind, value in certificate.get("subjectAltName", ()) if kind == "URI")
        for name in names:
            try:
                found = Identity.parse(name)
                if is_gateway and is_transient(found.id):  # the request has the token itself
                    continue
                if found.is_node and self.cluster in (None, found.cluster) and found.kind in (self.kinds or NODES):
                    return found
            except UserError:
                continue
        raise UserError(
            f"{host} sent the certificate of {', '.join(names) or 'no identity'}, which is not a node of this cluster"
        )


def entry_urls(texts: Iterable[str], token: str | None = None) -> list[str]:
    """Split the addresses that a client was given into URLs.

    If the client has a token, even a single host name without a port counts as a server, and gets the default port.
    """
    return split_urls(texts, bare_names=bool(token) or has_token())


def has_token() -> bool:
    """Return True if the environment gives a token, without reading it."""
    return bool(os.environ.get(TOKEN) or os.environ.get(f"{TOKEN}_FILE"))


def _cluster_of(context: ssl.SSLContext) -> str | None:
    authorities: list[dict[str, Any]] = context.get_ca_certs()
    names = [name for found in authorities for kind, name in found.get("subjectAltName", ()) if kind == "URI"]
    return next(filter(None, map(cluster_in, names)), None)


def _stamp(where: Path) -> tuple[object, ...]:
    files = [where / "ca.pem"] if where.is_dir() else [where.parent / "ca.pem", where, where.with_suffix(".key")]
    found = []
    for file in files:
        with suppress(OSError):  # loading reports it
            state = file.stat()
            found.append((state.st_ino, state.st_mtime_ns, state.st_size))
    return tuple(found)


def _verifying_context() -> ssl.SSLContext:
    import ssl  # which takes some milliseconds, and few need

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an intermediate in ca.pem needs no root
    return context


def encrypted(key: Path) -> UserError:
    """Return the error for a key that has a passphrase."""
    return UserError(f"{key} is encrypted: remove its passphrase with openssl pkey")


def _context(where: Path) -> ssl.SSLContext:
    import ssl

    def refuse_passphrase() -> str:  # OpenSSL would prompt on the terminal
        raise encrypted(where.with_suffix(".key"))

    folder = where if where.is_dir() else where.parent
    context = _verifying_context()
    try:
        context.load_verify_locations(folder / "ca.pem")
        if where not in (folder, folder / "ca.pem"):
            context.load_cert_chain(where, where.with_suffix(".key"), refuse_passphrase)
    except FileNotFoundError:
        missing = folder / "ca.pem" if not (folder / "ca.pem").exists() else where
        raise UserError(f"{missing} or its key is missing: see dida ca") from None
    except (ssl.SSLError, OSError) as problem:
        raise UserError(f"{where} can't be used: {problem.strerror or problem}") from None
    return context


def require_tls() -> None:
    """Raise UserError unless the packages for making certificates and serving TLS are installed."""
    missing = []
    for module, package in TLS_PACKAGES.items():
        try:
            import_module(module)
        except ImportError:
            missing.append(package)
    if missing:
        raise UserError(f"TLS needs more packages: pip install {' '.join(missing)}, or install DIDA with [tls]")
