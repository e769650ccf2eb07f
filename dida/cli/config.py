"""Configuration files: a project's `dida.toml` and the user's profile."""

from __future__ import annotations

import tomllib
from collections.abc import Collection, Mapping
from difflib import get_close_matches
from importlib import import_module
from pathlib import Path
from typing import Annotated, Any, TypeVar

import msgspec
from msgspec import Meta, Struct

from dida.errors import UserError, shown
from dida.text import decode_text

S = TypeVar("S", bound=Struct)
Count = Annotated[int, Meta(ge=1, le=99)]
NonEmpty = Annotated[str, Meta(min_length=1)]

ROLES = {"storage": "storage", "worker": "worker", "scheduler": "scheduler", "gateway": "http"}
"""The tables of node options, and the role each applies to."""
MANAGED = {"id", "url", "replica", "storage", "worker", "pcs", "project", "wait", "data", "tls"}
"""Node options that `dida up` sets itself."""


class Profile(Struct, frozen=True):
    """The settings in `~/.config/dida/profile.toml`."""

    url: NonEmpty | None = None


class Project(Struct, frozen=True, rename="kebab"):
    """The settings in `dida.toml`: the flags of `dida up`, and a table of node options per role."""

    data: NonEmpty | None = None
    storage_nodes: Count = 3
    worker_nodes: Count = 2
    scheduler_nodes: Annotated[int, Meta(ge=1, le=9)] = 1
    operators: NonEmpty | None = None
    ports: Annotated[int, Meta(ge=1024, le=65_000)] | None = None
    http: Annotated[int, Meta(ge=1, le=65_535)] | None = None
    tls: bool = False
    storage: dict[str, Any] = {}
    worker: dict[str, Any] = {}
    scheduler: dict[str, Any] = {}
    gateway: dict[str, Any] = {}
    queues: dict[str, Any] = {}
    schedules: dict[str, Any] = {}


def load(path: Path, kind: type[S]) -> S:
    """Read a TOML file; a missing file gives the defaults. Raises UserError for an unknown or invalid setting."""
    try:
        table = tomllib.loads(decode_text(path.read_bytes(), str(path)))
        return msgspec.convert(known_settings(table, kind.__struct_encode_fields__, str(path)), kind)
    except FileNotFoundError:
        return kind()
    except tomllib.TOMLDecodeError as problem:
        raise UserError(f"{path} can't be read: {problem}") from None
    except msgspec.ValidationError as problem:
        what, _, name = str(problem).replace("`", "").replace(" | null", "").partition(" - at $.")
        raise UserError(f"{path}: invalid {name}: {what.lower().replace('object', 'table')}") from None


def known_settings(table: Mapping[str, Any], names: Collection[str], where: str) -> dict[str, Any]:
    """Check a table's keys against `names`, reading underscores as hyphens."""
    settings = {}
    for key, value in table.items():
        name = key.replace("_", "-")
        if name not in names:
            near = get_close_matches(name.lower(), names, n=1)
            hint = f"did you mean {near[0]}?" if near else f"expected one of {', '.join(sorted(names))}"
            raise UserError(f"{where}: unknown setting {shown(key)}: {hint}")
        if name in settings:
            raise UserError(f"{where}: {name} is set twice: remove one")
        settings[name] = value
    return settings


def node_options(project: Project, file: str) -> list[str]:
    """Return the project's node options as `ROLE.NAME[=VALUE]`, validated by each node's own option parser."""
    if project.scheduler_nodes > 1:
        for table, name, needed in (("storage", "membership", "majority"), ("scheduler", "failover", True)):
            settings = {name: needed, **getattr(project, table)}
            if settings[name] != needed:
                text = f"a standby needs {name} = {msgspec.json.encode(needed).decode()}"
                raise UserError(f"{file} [{table}]: {text}: remove this setting, or use one scheduler")
            project = msgspec.structs.replace(project, **{table: settings})
    return [
        f"{role}.{option}"
        for table, role in ROLES.items()
        if (settings := getattr(project, table))
        for option in _role_options(role, settings, f"{file} [{table}]")
    ]


def _role_options(role: str, settings: Mapping[str, Any], where: str) -> list[str]:
    parser = import_module(f"dida.services.{role}").Options()
    parser.postOptions = lambda: None  # checks across options need the full command line: the node makes them
    takes_value = {name.rstrip("="): name.endswith("=") for name in parser.longOpt if name not in ("help", "version")}
    for key in settings:
        if key.replace("-", "_") in Project.__struct_fields__ and key not in (*ROLES, "operators"):
            raise UserError(f"{where}: {key} applies to the whole system: move it above the first table")
        if key in MANAGED:
            raise UserError(f"{where}: {key} is set by dida up: remove it")
    options = []
    for name, given in known_settings(settings, takes_value.keys() - MANAGED, where).items():
        for value in given if isinstance(given, list) else [given]:
            if type(value) not in ((str, int, float) if takes_value[name] else (bool,)):
                expected = "a string or a number" if takes_value[name] else "true or false"
                raise UserError(f"{where}: invalid {name}: expected {expected}")
            if value is not False:
                options.append(name if value is True else f"{name}={value}")
    try:
        parser.parseOptions([f"--{option}" for option in options])
    except SystemExit as problem:
        reason = str(problem).partition(": ")[2].removeprefix("--").partition(" (--help")[0]
        raise UserError(f"{where}: {reason}") from None
    return options
