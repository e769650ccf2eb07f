"""Parses the `OPTIONS` of the Django Tasks backend, and provides the DIDA client that they configure."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import AbstractContextManager, suppress
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from django.conf import settings

from dida.base import decoding
from dida.base.addresses import entry_address
from dida.client.sending.shared import TIMEOUT, Destination, shared_client
from dida.errors import BadRequest, UserError
from dida.machine.project.config import NonEmpty, known_settings
from dida.protocols.security.client import entry_urls
from dida.protocols.wire.settings import as_seconds

if TYPE_CHECKING:
    from dida.client.sync import Client


class Options(msgspec.Struct, frozen=True):
    """The `OPTIONS` of a backend."""

    url: tuple[NonEmpty, ...] = ()
    timeout: Annotated[float, msgspec.Meta(gt=0, le=3600)] = TIMEOUT
    """Seconds for one `enqueue` or `get_result`, connecting and retries included."""
    tls: str = ""
    token: str = ""
    enqueue_on_commit: bool | None = None
    """Whether a task that is enqueued in a transaction is sent only when that commits.

    None, the default, is like True, except that it ignores a `TestCase`'s own transaction and manual transactions.
    The option has no effect on a transaction in the outbox's database, since the task's row commits with it.
    """
    outbox: str = ""
    """The alias of the database that holds the outbox table, if tasks are to be sent through that table."""
    has_timeout: bool = False


def read_options(given: Mapping[str, Any]) -> Options:
    """Parse and validate a backend's `OPTIONS`, whose keys may be in upper or lower case. Raises UserError."""
    table = {str(key).lower(): value for key, value in given.items() if value not in (None, "")}
    names = [name.replace("_", "-") for name in Options.__struct_fields__ if name != "has_timeout"]
    try:
        table = {key.replace("-", "_"): value for key, value in known_settings(table, names, "OPTIONS").items()}
    except UserError as problem:
        raise UserError(str(problem).replace("enqueue-on-commit", "enqueue_on_commit")) from None
    if isinstance(table.get("url"), str):
        table["url"] = [table["url"]]
    if isinstance(table.get("tls"), os.PathLike):
        table["tls"] = os.fspath(table["tls"])
    if "timeout" in table:
        table["has_timeout"] = True
        with suppress(BadRequest):  # the conversion says what is wrong
            table["timeout"] = as_seconds(table["timeout"], "timeout")
    try:
        options = decoding.convert(table, Options, strict=False)
    except msgspec.ValidationError as problem:
        what, _, name = str(problem).replace("`", "").partition(" - at $.")
        raise UserError(f"OPTIONS: invalid {name}: {what.lower()}") from None
    for url in entry_urls(options.url, options.token):
        entry_address(url)
    return options


def connected(options: Options, ends: float, action: str) -> AbstractContextManager[Client]:
    """Return a context manager that yields the shared DIDA client for these options.

    `ends` is the deadline on the monotonic clock, and `action` describes the call in errors. See `shared_client`.
    """
    directory = str(getattr(settings, "BASE_DIR", None) or "")
    setting = "the url in the OPTIONS of TASKS"
    destination = Destination(options.url, options.timeout, options.tls, options.token, setting, directory)
    return shared_client(msgspec.structs.replace(destination, is_explicit=options.has_timeout), ends, action)
