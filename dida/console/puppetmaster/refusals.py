"""Checks and error messages for console commands that cannot be executed.

`--check` and the running console share most of them, so that they report a mistake in the same words.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from difflib import get_close_matches

from dida.console.puppetmaster.node_spec import NodeSpec
from dida.errors import UserError, shown
from dida.protocols.partitions.barrier import place_of

CRASHED = "crashed by command"
STOPPED = "stopped by command"
ROLES_WITH_GOSSIP_DELAY = ("storage", "worker")
"""The roles of the nodes that have a gossip delay, which the `slow` command sets."""
CUTTABLE = ("storage", "worker", "scheduler")


def clash(command: NodeSpec, there: Iterable[NodeSpec]) -> str | None:
    """Return why a node cannot be started beside the nodes in `there`, or None if it can."""
    for node in there:
        if node.id == command.id:
            return f"already in use: the id {node.id}, by a {node.role} at {node.address}: choose another id"
        if (node.address.port, node.address.machine) == (command.address.port, command.address.machine):
            return f"already in use: {node.address}, by {node.id}: choose another port"
        modes = getattr(command, "mode", ""), getattr(node, "mode", "")
        if command.role == node.role == "scheduler" and "standby" not in modes:
            return f"already started: the scheduler {node.id} at {node.address}, one is enough"
    return None


def same(one: NodeSpec, other: NodeSpec) -> bool:
    """Return True if two node descriptions have the same role, id, machine and port."""
    return _identity(one) == _identity(other)


def _identity(command: NodeSpec) -> tuple[str, str, int, str]:
    return command.role, command.id, command.address.port, command.address.machine


def unknown(id: str, there: Sequence[str]) -> UserError:
    """Return the error for a node that no command has named."""
    return UserError(f"unknown node {id}: there are {', '.join(there) or 'none yet'}")


def no_failpoints(id: str, role: str) -> UserError:
    """Return the error for `crash ID at` with a node that is no storage node."""
    return UserError(f"{id} is a {role}: only storage nodes have failpoints")


def gone(id: str, how: str) -> UserError:
    """Return the error for a node that has ended."""
    return UserError(f"{id} has ended: {how}")


def missing(role: str, hint: str = "") -> UserError:
    """Return the error for a role that no node has."""
    what = f"{role}{' node' if role == 'storage' else ''}"
    return UserError(f"missing {what}: {hint or f'start one with {role} ID URL …'}")


def no_pcs(host: str) -> UserError:
    """Return the error for a host without a known PCS."""
    return UserError(f"missing PCS for {host}: start twistd dida-pcs there, and name it with --pcs URL")


def no_operator(name: str, there: Collection[str]) -> UserError:
    """Return the error for an operator name that no file in the operators folder defines."""
    near = get_close_matches(name, there, n=1)
    hint = f"did you mean {near[0]}?" if near else f"there are {', '.join(sorted(there)) or 'none'}"
    return UserError(f"unknown operator {shown(name)}: {hint}")


def no_client(number: int) -> UserError:
    """Return the error for an `expect-run` whose run was never started, or is no longer remembered."""
    if number:
        return UserError(f"unknown run {number}: fewer client commands come before it, count them from 1 or write LAST")
    return UserError("unknown run: no client command comes before it, put it after the one that is meant")


def no_delay(id: str, role: str) -> UserError:
    """Return the error for setting a gossip delay on a node that is neither a storage node nor a worker."""
    return UserError(f"{id} is a {_called(role)}: only storage nodes and workers have a gossip delay")


def no_records(id: str, role: str) -> UserError:
    """Return the error for listing the records of a node that is not a storage node."""
    return UserError(f"{id} is a {_called(role)}: only storage nodes have records")


def check_storage(node: NodeSpec) -> None:
    """Raise UserError unless the node is a storage node."""
    if node.role != "storage":
        raise UserError(f"{node.id} is a {_called(node.role)}: name a storage node")


def check_cut(nodes: Iterable[NodeSpec], is_allowed: bool) -> None:
    """Raise UserError if network cuts are not allowed, or if one of the nodes has a role that cannot be cut off."""
    if not is_allowed:
        raise UserError("a cut can make a running system discard updates: add --allow-cuts if you accept that")
    for node in nodes:
        if node.role not in CUTTABLE:
            raise UserError(f"{node.id} is a {_called(node.role)}: cut only storage nodes, workers and schedulers")


def check_not_cut(command: NodeSpec, cut: Iterable[NodeSpec]) -> None:
    """Raise UserError if a new node would reuse the id or the address of a node in `cut`.

    `cut` holds the nodes on both sides of the current network partitions.
    """
    for node in cut:
        if node.id == command.id or place_of(node.address) == place_of(command.address):
            raise UserError(f"{node.id} is cut, which a new process would forget: heal first")


def _called(role: str) -> str:
    return "gateway" if role == "http" else role
