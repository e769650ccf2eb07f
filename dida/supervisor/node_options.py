"""Validates the node tables of `dida.toml`, such as `[worker]`, and turns them into the nodes' command-line options."""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from typing import Any

import msgspec

from dida.errors import UserError
from dida.machine.project.config import Project, known_settings
from dida.machine.project.reserved import reserved_workers
from dida.protocols.wire.app import APP, App

ROLES = {"storage": "storage", "worker": "worker", "scheduler": "scheduler", "gateway": "http"}
"""The tables of node options, and the role each applies to."""
MANAGED_OPTIONS = {
    "id",
    "url",
    "replica",
    "storage",
    "worker",
    "pcs",
    "project",
    "wait",
    "data",
    "tls",
    "access",
    "app",
    "blobs",
    "local",
    "stands-in-for",
}
"""Node options that `dida up` sets itself."""


def node_options(project: Project, file: str, standby: bool = False) -> list[str]:
    """Return the project's node options as `ROLE.NAME[=VALUE]`, validated by each node's own option parser."""
    if standby or project.scheduler_nodes > 1:
        for table, name, needed in (("storage", "membership", "majority"), ("scheduler", "failover", True)):
            settings = {name: needed, **getattr(project, table)}
            if settings[name] != needed:
                text = f"a standby needs {name} = {msgspec.json.encode(needed).decode()}"
                raise UserError(
                    f"{file} [{table}]: {text}: remove this setting{', or use one scheduler' * (not standby)}"
                )
            project = msgspec.structs.replace(project, **{table: settings})
    return [
        f"{role}.{option}"
        for table, role in ROLES.items()
        if (settings := getattr(project, table))
        for option in _role_options(role, settings, f"{file} [{table}]")
    ]


def reserved_projects(project: Project, file: str) -> dict[str, Project]:
    """Return, for each `[workers.NAME]` table, the project's settings as if that were its only worker.

    Raises UserError.
    """
    found = {}
    for name, table in reserved_workers(project, file).items():
        _role_options("worker", project.workers[name], f"{file} [workers.{name}]")
        found[name] = msgspec.structs.replace(project, worker=table, worker_nodes=1, workers={})
    return found


def _role_options(role: str, settings: Mapping[str, Any], where: str) -> list[str]:
    parser = import_module(f"dida.services.{role}").Options()
    parser.postOptions = lambda: None  # checks across options need the full command line: the node makes them
    takes_value = {name.rstrip("="): name.endswith("=") for name in parser.longOpt if name not in ("help", "version")}
    allowed = takes_value.keys() - MANAGED_OPTIONS
    for key in settings:
        if (
            key.replace("_", "-") in allowed
        ):  # even if a system setting has the same name, as with cluster and operators
            continue
        if key.replace("-", "_") in Project.__struct_fields__ and key not in ROLES:
            raise UserError(f"{where}: {key} applies to the whole system: move it above the first table")
        if key.replace("-", "_") in App.__struct_fields__:
            raise UserError(f"{where}: {key} is a setting of the application: move it to {APP}")
        if key in MANAGED_OPTIONS:
            raise UserError(f"{where}: {key} is set by dida up: remove it")
    options = []
    for name, given in known_settings(settings, allowed, where).items():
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
