"""Predicts which nodes are running at each line of a script, so that `--check` can find errors without starting any."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from attrs import define, field

from dida.console.puppetmaster.node_spec import NodeSpec
from dida.console.puppetmaster.refusals import (
    CRASHED,
    check_not_cut,
    clash,
    gone,
    missing,
    no_operator,
    no_pcs,
    same,
    unknown,
)
from dida.errors import UserError


@define
class ScriptState:
    """The predicted state of the system after the commands that have been checked so far."""

    folders: Sequence[str]
    machines: Collection[str]
    operators: Collection[str] | None = None
    """The names of the workers' operators, or None if they are unknown."""
    there: dict[str, NodeSpec] = field(factory=dict)
    gone: dict[str, str] = field(factory=dict)
    """How each stopped or crashed node has ended, by id."""
    ran: dict[str, NodeSpec] = field(factory=dict)
    """The nodes that were running before the script began, and still are.

    The script may have a command that starts such a node. That is not an error.
    """
    doomed: set[str] = field(factory=set)
    """The ids of the nodes with a pending `crash … at`, which may or may not have died yet."""
    clients: int = 0
    allows_cuts: bool = True
    cut: list[NodeSpec] = field(factory=list)
    """The nodes that have been cut since the last `heal`."""
    _ended: dict[str, NodeSpec] = field(factory=dict)

    def start(self, command: NodeSpec) -> None:
        """Record that a node starts. Raises UserError if it could not be started in this system."""
        for id in self.doomed & self.there.keys():
            if command.id == id or command.address == self.there[id].address:
                self.end(id, CRASHED)
        if any(same(command, other) for other in self.ran.values()):
            return
        problem = clash(command, self.there.values())
        if problem is not None:
            raise UserError(problem)
        check_not_cut(command, self.cut)
        if command.address.machine not in self.machines:
            raise no_pcs(command.address.host)
        self.gone.pop(command.id, None)
        self.there[command.id] = command

    def end(self, id: str, how: str) -> None:
        """Record that a node has stopped or crashed, as `how` describes."""
        self._ended[id] = self.node(id)
        del self.there[id]
        self.ran.pop(id, None)
        self.doomed.discard(id)
        self.gone[id] = how

    def restart(self, id: str) -> None:
        """Record that a node is restarted, whether or not it is still running."""
        command = self._ended[id] if id in self.gone else self.node(id)
        check_not_cut(command, self.cut)
        self.gone.pop(id, None)
        self.there[id] = command

    def node(self, id: str) -> NodeSpec:
        """Return a running node; UserError if there is none with that id."""
        if id in self.gone:
            raise gone(id, self.gone[id])
        if id not in self.there:
            raise unknown(id, list(self.there))
        return self.there[id]

    def need(self, *roles: str) -> None:
        """Raise UserError unless a node of each role is running."""
        for role in roles:
            if not any(node.role == role for node in self.there.values()):
                raise missing(role)

    def need_to_run(self, operators: Collection[str]) -> None:
        """Raise UserError if an operator does not exist, or if a storage node, worker or scheduler is missing."""
        if self.operators is not None:
            for name in operators:
                if name not in self.operators:
                    raise no_operator(name, self.operators)
        self.need("storage", "worker", "scheduler")
