"""Parses `dida://` URLs and transport options, and connects to the DIDA system that they name."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from math import inf
from typing import TYPE_CHECKING, Any

from celery.exceptions import ImproperlyConfigured
from kombu.exceptions import OperationalError
from msgspec.structs import replace

from dida.base.addresses import entry_address
from dida.client.sending.shared import TIMEOUT, Destination, shared_client
from dida.client.sending.shared import TIMEOUT_IN_TASK as TIMEOUT_IN_TASK
from dida.errors import BadRequest, DidaError, UserError, plain
from dida.functions.warnings import collector as collector
from dida.protocols.clock import monotonic
from dida.protocols.security.client import entry_urls
from dida.protocols.wire.settings import as_seconds

if TYPE_CHECKING:
    from dida.client.sync import Client

SCHEME = "dida://"
TRANSPORT = "dida.celery:Transport"
URL_PREFIX = f"{TRANSPORT}+"
"""The prefix that selects this transport within a broker URL, which kombu allows before version 5.7."""


def destination_of(url: str | None, options: Mapping[str, Any] | None, setting: str) -> Destination:
    """Parse a URL and the transport options `timeout`, `tls` and `token`. Raises ImproperlyConfigured."""
    scheme, _, rest = (url or SCHEME).removeprefix(URL_PREFIX).partition("://")
    if f"{scheme}://" != SCHEME:
        raise ImproperlyConfigured(f"{setting} must begin with {SCHEME}: check the environment's CELERY_ variables too")
    options = options or {}
    urls = tuple(entry_urls([rest.strip("/")], options.get("token"))) if rest.strip("/, ") else ()
    try:
        for each in urls:
            entry_address(each)
    except UserError as problem:
        raise ImproperlyConfigured(f"{setting}: {problem}") from None
    timeout = options.get("timeout") or TIMEOUT
    with suppress(BadRequest):  # the next line says what is wrong
        timeout = as_seconds(timeout, "timeout")
    if not (isinstance(timeout, int | float) and 0 < timeout <= 3600):
        raise ImproperlyConfigured(f"the timeout in the transport options of {setting} must be 0 to 3600 seconds")
    tls, token = os.fspath(options.get("tls") or ""), options.get("token") or ""
    return Destination(urls, timeout, tls, token, setting, is_explicit=bool(options.get("timeout")))


def broker_of(app: Any) -> Destination:
    """Return the DIDA system that is an application's broker, or the default system if it has another broker."""
    if SCHEME not in str(app.conf.broker_write_url):
        return destination_of(None, None, "result_backend")
    destination: Destination = app.connection_for_write().transport.destination
    return destination


@contextmanager
def connected(destination: Destination, action: str, wait: float = 0.0, latest: float = inf) -> Iterator[Client]:
    """Yield a shared client whose timeout is extended by `wait` seconds. DidaError becomes kombu's OperationalError."""
    if collector.get() is not None:  # a timeout that suits a web request must not lose a result or a canvas
        destination = replace(destination, is_explicit=False)
    try:
        with shared_client(destination, monotonic() + destination.timeout + wait, action, latest) as client:
            yield client
    except DidaError as problem:
        raise OperationalError(plain(problem)) from problem
