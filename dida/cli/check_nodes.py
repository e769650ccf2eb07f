"""The checks that nodes make when they start, for `dida check`. Nothing is started or written."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from contextlib import chdir, suppress
from importlib import import_module
from ipaddress import ip_address
from pathlib import Path
from typing import Any

from dida.base.addresses import Address, StorageAddress
from dida.cli.output import warn
from dida.errors import UserError
from dida.machine.pcs.launch import node_arguments, node_option
from dida.machine.pcs.messages import Start
from dida.machine.project.config import Project
from dida.machine.project.files import FOLDER, StateFolder
from dida.machine.project.last_start import default_data
from dida.protocols.connections import tls
from dida.protocols.wire.servers import MAX_SERVERS
from dida.services.node import Contradiction, ContradictoryOptions
from dida.services.node_setup.security import TLS
from dida.supervisor.node_options import ROLES, node_options, reserved_projects


def check_nodes(project: Project, file: Path) -> None:
    """Raise UserError if a node's option is invalid by itself, or if its options contradict each other.

    Other problems that would keep a node from starting only cause a warning. A flag such as `--tls`, or another
    machine, may still supply what is missing. On a member of a cluster, which inherits further options, a contradiction
    may also be just a warning.
    """
    _check_tables(project, file, ROLES)
    for name, alone in reserved_projects(project, str(file)).items():
        _check_tables(alone, file, {f"workers.{name}": "worker"})


def _check_tables(project: Project, file: Path, roles: Mapping[str, str]) -> None:
    options = [node_option(each) for each in node_options(project, str(file), standby=project.cluster is not None)]
    is_member = StateFolder.of_project(file.parent).membership.is_dir()  # it inherits further options from its cluster
    in_cluster = project.cluster is not None or is_member
    for table, role in roles.items():
        own = [word for its_role, word in options if its_role == role]
        if own:
            words = [*_managed_options(role, project, file.absolute(), in_cluster), *own]
            try:
                with chdir(file.parent):
                    _check_node(role, words)
            except UserError as problem:
                text = f"{file} [{table}]: {problem}"
                if not is_member and isinstance(problem, Contradiction):
                    raise UserError(text) from None
                warn(f"warning: a plain dida up would fail on this machine: {text}")


def _managed_options(role: str, project: Project, file: Path, in_cluster: bool) -> list[str]:
    """Return options like those that `dida up` adds, with placeholders for the addresses."""
    count = MAX_SERVERS if in_cluster else project.storage_nodes  # the file does not say how far a cluster has grown
    storage = [
        str(StorageAddress(number, f"s{number}", Address("localhost", number))) for number in range(1, count + 1)
    ]
    data = project.data or default_data(file.parent / FOLDER, in_cluster)
    request = Start(role, "s1", "http://localhost:1", storage=storage)
    _, *words = node_arguments(request, operators=None, data=data, pcs=Address("localhost", 1))
    if role == "worker" and project.app:
        words.append(f"--app={file}")
    elif role == "worker" and project.operators:
        words.append(f"--operators={os.path.expanduser(project.operators)}")
    if project.tls or in_cluster:
        words.append(f"--tls={file.parent / FOLDER}")
    return words


def _check_node(role: str, words: Sequence[str]) -> None:
    options = import_module(f"dida.services.{role}").Options()
    try:
        options.parseOptions(words)
    except SystemExit as problem:
        kind = ContradictoryOptions if isinstance(problem.__context__, Contradiction) else UserError
        raise kind(str(problem).partition(": ")[2].partition(" (--help")[0]) from None
    if not (options["tls"] or os.environ.get(TLS)):
        _check_without_tls(options)
    elif options.get("public-name"):
        from dida.protocols.security.client import require_tls

        require_tls()
        from dida.protocols.security.public_certificate import PublicCertificate

        certificate, key = (Path(os.path.expanduser(options[f"public-{name}"])) for name in ("certificate", "key"))
        PublicCertificate(options["public-name"], certificate, key)


def _check_without_tls(options: Any) -> None:
    for name in ("tokens", "public-certificate"):
        if options.get(name):
            raise UserError(f"--{name} needs TLS: set tls = true above the first table")
    hosts = {
        "listen": options["listen"] and options["listen"][0],
        "metrics": getattr(options.get("metrics"), "host", ""),
    }
    for name, host in hosts.items():
        if _is_exposed(host or "") and not options["insecure-network"]:
            raise UserError(f"--{name} {host} {tls.EXPOSED}")


def _is_exposed(host: str) -> bool:
    with suppress(ValueError):  # a host name is not looked up
        return tls.is_exposed(str(ip_address(host)))
    return False
