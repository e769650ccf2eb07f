"""Parses and sets up a worker's external compute engines (Dask, Ray), as in `--engine dask=tcp://HOST:8786`."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from dida.base.addresses import NodeAddress
from dida.errors import UserError

if TYPE_CHECKING:
    from dida.worker.engines.engine import Engine
    from dida.worker.hosts.engine import EngineSteps

KINDS = {"dask": ("distributed", "tcp://HOST:8786"), "ray": ("ray", "ray://HOST:10001")}
"""Maps each engine's name to the package that it needs and to the form of its address."""


def parsed(texts: Iterable[str]) -> dict[str, str]:
    """Parse `NAME=ADDRESS` options into a dict of addresses by engine. Raises UserError if one is invalid."""
    found = {}
    for text in texts:
        name, _, address = text.partition("=")
        if name not in KINDS or "://" not in address:
            forms = " or ".join(f"{kind}={form}" for kind, (_, form) in KINDS.items())
            raise UserError(f"invalid engine {text!r}: expected {forms}")
        found[name] = address
    return found


def check(engines: Mapping[str, str], secured: bool) -> None:
    """Raise UserError if an engine's package is missing, or if the engine lacks required encryption.

    `secured` means that the nodes use TLS. Each engine must then use it too, or the steps' storage credentials would be
    sent in plain text.
    """
    for name, address in engines.items():
        if find_spec(KINDS[name][0]) is None:
            advice = f"pip install '.[{name}]' in DIDA's source directory"
            raise UserError(f"--engine {name}={address}: its package is missing: {advice}")
        if name == "ray":  # the same test as in Ray's client
            encrypted, rule = os.environ.get("RAY_USE_TLS", "").lower() in ("1", "true"), "RAY_USE_TLS=1 must be set"
        else:
            encrypted, rule = address.startswith("tls://"), "its address must begin with tls://"
        if secured and not encrypted:
            text = f"with TLS {rule}, or storage tickets would be sent in plain text"
            raise UserError(f"--engine {name}={address}: {text}")


def connected(reactor: Any, me: NodeAddress, engines: Mapping[str, str]) -> EngineSteps | None:
    """Return the object that executes steps on the engines, or None if there are no engines.

    It connects to them when the worker starts.
    """
    if not engines:
        return None
    from dida.worker.hosts.engine import EngineSteps
    from dida.worker.runner.engine.remote import execute, look

    def made(name: str, address: str) -> Engine:
        engine: Engine = getattr(import_module(f"dida.worker.engines.{name}"), name.title())(address, execute, look)
        return engine

    return EngineSteps(reactor, me, {name: made(name, address) for name, address in engines.items()})
