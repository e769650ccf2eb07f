"""Where the system is that a command asks: an option, the environment, `dida up` in this folder, or a profile."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from dida.cli.output import FORMS
from dida.errors import UserError

if TYPE_CHECKING:
    from dida.plain.blocking import Client

F = TypeVar("F", bound=Callable[..., Any])

FOLDER = ".dida"
"""Of a system that `dida up` has started: its state and its logs."""
STATE = "system.json"
PROFILE = Path("~/.config/dida/profile.toml")
DEFAULT = "localhost:2000"

with_url = click.option("--url", envvar="DIDA_URL", help="URL of any node of the system (default: that of dida up)")


def asks(command: F) -> F:
    """Give a command the options of all that ask a running system."""
    form = click.option("-o", "form", type=click.Choice(FORMS), default="table", help="form of the output")
    return with_url(form(command))


def urls_of(given: str | None) -> list[str]:
    """Return the URLs to ask, one after the other: the one that was given, or else those of the system nearby."""
    if given:
        return [given]
    here = Path.cwd()
    for folder in (here, *here.parents):
        state = folder / FOLDER / STATE
        if state.is_file():
            try:
                found = json.loads(state.read_text())
                urls = [str(url) for url in found["urls"]]
            except (ValueError, TypeError, LookupError):
                raise UserError(f"{state} is damaged: give --url, or end the system with dida down") from None
            if "tls" in found:
                os.environ.setdefault("DIDA_TLS", found["tls"])
            return urls
    profile = PROFILE.expanduser()
    if profile.is_file():
        import tomllib

        try:
            told = tomllib.loads(profile.read_text()).get("url", DEFAULT)
        except (tomllib.TOMLDecodeError, UnicodeDecodeError) as problem:
            raise UserError(f"{profile} can't be read: {problem}") from None
        return [str(told)]
    return [DEFAULT]


@contextmanager
def system(url: str | None, **options: Any) -> Iterator[Client]:
    """Connect to the system for one command. `options`: those of `dida.connect`."""
    from dida.plain.blocking import connect

    with connect(*urls_of(url), **options) as client:
        yield client
