"""The nodes that `dida up` runs on this machine, their ports, and the requests that start them."""

from __future__ import annotations

import socket
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from shlex import quote
from typing import Any, NamedTuple

from attrs import field, frozen

from dida.base.addresses import Address, NodeAddress, StorageAddress
from dida.errors import UserError
from dida.machine.pcs.launch import node_option
from dida.machine.pcs.messages import Start
from dida.machine.project.config import Project
from dida.machine.project.last_start import kept_ports, ports_of_others
from dida.protocols.wire.cluster import ClusterSettings, Role

PORTS = {"storage": 5001, "worker": 4001, "scheduler": 2000, "http": 8080, "pcs": 10_000}
"""The first port that is tried for each role, unless the project sets `ports`."""


class Node(NamedTuple):
    """The role, id and address of a node that is to be started."""

    role: str
    id: str
    address: Address


class FreePorts:
    """Hands out the free ports of this machine.

    `kept` has the ports of the project's last start, by node. `of_others` are those that other projects keep.
    """

    def __init__(
        self,
        first: int | None,
        reserved: Sequence[int] = (),
        kept: Mapping[str, int] = {},
        of_others: Collection[int] = (),
    ) -> None:
        self._next = dict(PORTS) if first is None else dict.fromkeys(PORTS, first)
        self._shared = first is not None
        self._kept = {id: port for id, port in kept.items() if port not in reserved}
        self._reserved = {*reserved, *kept.values()}
        self._of_others = of_others
        self.taken: list[int] = []
        """The ports that were skipped because they are in use."""
        self.avoided: list[int] = []
        """The free ports that were skipped because other projects keep them."""

    @classmethod
    def of_project(cls, folder: Path, project: Project, in_use: Sequence[int] = ()) -> FreePorts:
        """Return the ports for the project whose `.dida` is `folder`. Its running nodes have those `in_use`."""
        kept = kept_ports(folder, project.data, project.ports).by_node
        of_others = ports_of_others(folder, project.data, with_stopped=project.ports is None)
        return cls(project.ports, [project.http or 0, *in_use], kept, of_others)

    def port_of(self, role: str, id: str) -> int:
        """Return a node's last port if that is free, or else the next free one.

        Raises UserError instead of moving a scheduler, since its clients would then send their tasks to whatever has
        taken its port.
        """
        port = self._kept.get(id)
        if port is None:
            return self.take(role)
        if is_free(port):
            return port
        if role == "scheduler":
            raise UserError(
                f"port {port}, where clients expect this project's scheduler {id}, is in use: stop the program that"
                " has it, or move the project with a new --ports and update DIDA_URL"
            )
        self.taken.append(port)
        return self.take(role)

    def take(self, role: str) -> int:
        """Return the next free port of a role."""
        while True:
            port = self._next[role]
            for each in self._next if self._shared else (role,):
                self._next[each] = port + 1
            if port > 65_535:
                raise UserError("no free port is left: choose a lower --ports")
            if port in self._reserved:
                continue
            if not is_free(port):
                self.taken.append(port)
            elif port in self._of_others:
                self.avoided.append(port)
            else:
                return port


def is_free(port: int, host: str = "127.0.0.1") -> bool:
    """Return True if a node could listen on the port without taking it from another program."""
    if not _can_bind(port, host):
        return False
    # macOS lets one address be bound beside another program's wildcard. Linux refuses a wildcard beside any address.
    wildcard = "::" if ":" in host else "0.0.0.0"  # noqa: S104 - it never listens
    return _can_bind(port, wildcard) or not _is_listening(port, host)


def _can_bind(port: int, host: str) -> bool:
    with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError:
            return False
    return True


def _is_listening(port: int, host: str) -> bool:
    try:
        socket.create_connection((host, port), timeout=1).close()
    except OSError:
        return False
    return True


def option_prefix(table: str) -> str:
    """Return the prefix of a worker's options. `table` is the NAME of its `[workers.NAME]` table, or empty."""
    return f"workers.{table}." if table else "worker."


@frozen
class Layout:
    """This machine's nodes, and the nodes of the whole system that they are told about."""

    pcs: Node
    nodes: Sequence[Node]
    storage: Sequence[Node]
    schedulers: Sequence[Node]
    expected_workers: Sequence[Node] = ()
    """The workers that a scheduler waits for when it starts. All workers register by themselves."""
    reserved: Mapping[str, str] = field(factory=dict)
    """Maps the id of each worker defined by a `[workers.NAME]` table to that NAME.

    These workers have the highest numbers.
    """

    @property
    def ports(self) -> dict[str, int]:
        """The port of each of this machine's nodes, by id."""
        return {node.id: node.address.port for node in (self.pcs, *self.nodes)}

    def of_role(self, role: str) -> list[Node]:
        """Return this machine's nodes of one role."""
        return [node for node in self.nodes if node.role == role]

    def request(self, node: Node, options: Sequence[str]) -> Start:
        """Return the request that starts a node. `options` are those of all roles, as `ROLE.NAME=VALUE`."""
        if table := self.reserved.get(node.id):
            prefix = option_prefix(table)
            options = [f"worker.{each.removeprefix(prefix)}" for each in options if each.startswith(prefix)]
        options = [each for each in options if not each.startswith("workers.")]
        own = [word for role, word in map(node_option, options) if role == node.role]
        if node.role in ("worker", "http"):
            own += [f"--scheduler={each.address}" for each in self.schedulers]
        return Start(
            node.role,
            node.id,
            f"http://{node.address}",
            storage=[str(StorageAddress(int(it.id.removeprefix("s")), it.id, it.address)) for it in self.storage],
            worker=[str(NodeAddress(each.id, each.address)) for each in self.expected_workers],
            options=own,
            only_this=bool(table),
        )


def on_one_machine(project: Project, free: FreePorts, running: Mapping[str, Address] = {}) -> Layout:
    """Lay out a whole system on localhost. The nodes in `running` keep their addresses."""

    def node(role: str, id: str, port: int | None = None) -> Node:
        return Node(role, id, running.get(id) or Address("localhost", port or free.port_of(role, id)))

    storage = [node("storage", f"s{number + 1}") for number in range(project.storage_nodes)]
    workers = [node("worker", f"w{number + 1}") for number in range(project.all_workers)]
    schedulers = [node("scheduler", f"sc{number + 1}") for number in range(project.scheduler_nodes)]
    if project.http and "g1" not in running and not is_free(project.http):
        raise UserError(f"port {project.http} is in use or not permitted: choose another --http")
    gateway = node("http", "g1", project.http)
    nodes = [*storage, *workers, *schedulers, gateway]
    return Layout(node("pcs", "pcs"), nodes, storage, schedulers, workers, _reserved(nodes, list(project.workers)))


def _reserved(nodes: Sequence[Node], tables: Sequence[str]) -> dict[str, str]:
    ids = [node.id for node in nodes if node.role == "worker"]
    return dict(zip(ids[len(ids) - len(tables) :], tables, strict=True))


def in_cluster(settings: ClusterSettings, name: str, role: Role, workers: int, tables: Sequence[str] = ()) -> Layout:
    """Return the layout of one machine of a cluster.

    `workers` is the number of workers, including one for each `[workers.NAME]` table in `tables`.
    """
    pcs, *nodes = (Node(*each) for each in settings.nodes_of(name, role, workers))
    storage, schedulers = ([Node(kind, *it) for it in settings.on_servers(kind)] for kind in ("storage", "scheduler"))
    return Layout(pcs, nodes, storage, schedulers, reserved=_reserved(nodes, tables))


def issue_certificates(folder: Path, nodes: Iterable[Sequence[Any]]) -> Path:
    """Issue a certificate for each (kind, id) of a single-machine system, and return the path of the last one."""
    from dida.process.clock import utc
    from dida.protocols.security.authority import CA, certificate_and_key, create, issue
    from dida.protocols.security.identity import Identity

    if not (folder / f"{CA}.pem").exists():
        create(folder, "dida", utc())
    if certificate_and_key(folder)[0].not_valid_after_utc < utc():
        raise UserError(f"the CA's certificate has expired: run dida ca renew --folder {quote(str(folder))}")
    return [issue(folder, Identity("dida", kind, id), utc()) for kind, id, *_ in nodes][-1]
