"""Where the system is that a command asks: an option, the environment, `dida up` in this folder, or a profile."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from dida.cli.output import FORMS, warn
from dida.cli.state import FOLDER, read_state, running_pid
from dida.client.project import CONFIG, load
from dida.errors import DidaError, TimedOut, Unavailable

if TYPE_CHECKING:
    from dida.client.sync import Client

F = TypeVar("F", bound=Callable[..., Any])

PROFILE = Path("~/.config/dida/profile.toml")
DEFAULT = "localhost:2000"
IDENTIFY_TIMEOUT = 2.0
"""Seconds for a node to say which project it belongs to."""

with_url = click.option("--url", envvar="DIDA_URL", help="URL of any node of the system (default: that of dida up)")
with_form = click.option("-o", "form", type=click.Choice(FORMS), default="table", help="output format")


def asks(command: F) -> F:
    """Give a command the options of all that ask a running system."""
    return with_url(with_form(command))


def urls_of(given: str | None) -> list[str]:
    """Return the URLs to ask, one after the other: the one that was given, or else those of the system nearby."""
    if given:
        return [given]
    here = Path.cwd()
    root = next((each for each in (here, *here.parents) if (each / FOLDER).is_dir() or (each / CONFIG).is_file()), None)
    if root is not None and (state := read_state(root / FOLDER)) is not None:
        if state.tls:
            os.environ.setdefault("DIDA_TLS", state.tls)
        if running_pid(root / FOLDER) is not None:
            own = _identify(state.urls, state.project, IDENTIFY_TIMEOUT / 4)  # a dead node's port may have been taken
        elif not (own := _identify(state.urls, str(root), IDENTIFY_TIMEOUT)):
            raise Unavailable(f"the system of {root} is not running: start it with dida up, or give --url")
        return sorted(state.urls, key=lambda url: url not in own)
    profile = PROFILE.expanduser()
    if profile.is_file():
        from dida.cli.config import Profile

        if url := load(profile, Profile).url:
            if root is not None:
                warn(f"this project has no running system: using {url} from {PROFILE}")
            return [url]
    if root is not None:
        _identify([DEFAULT], str(root), IDENTIFY_TIMEOUT, guessed=True)
    return [DEFAULT]


def _identify(urls: list[str], project: str, timeout: float, guessed: bool = False) -> list[str]:
    """Return the nodes that reply and belong to `project`. Raises Unavailable if one belongs to another project.

    A `guessed` node is refused if it does not answer, and named on standard error if it has no project.
    """
    from dida.addresses import Address
    from dida.client.sockets import Connections
    from dida.security.client import Access
    from dida.wire.messages import Status

    found = []
    with closing(Connections(Access.given())) as connections:
        for url in urls:
            try:
                owner = connections.ask(Address.parse(url), Status(), timeout).object.get("project")
            except DidaError as problem:
                if guessed and isinstance(problem, TimedOut):
                    raise Unavailable(f"cannot tell which project {url} belongs to (no reply): give --url") from None
                continue
            if guessed and owner is None:
                warn(f"this project has no running system: using the one at {url}")
            if owner not in (None, project):
                raise Unavailable(
                    f"{url} belongs to another project's system ({owner}), and this project's is not running there:"
                    " start it with dida up, or give --url"
                )
            if owner == project:
                found.append(url)
    return found


def system(url: str | None, **options: Any) -> Client:
    """Connect to the system for one command. `options`: those of `dida.connect`."""
    from dida.client.sync import connect

    return connect(*urls_of(url), **options)
