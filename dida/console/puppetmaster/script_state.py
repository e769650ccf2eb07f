"""The nodes that a script has left running at one of its lines, as far as the lines before it tell."""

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
    """The nodes after the commands so far."""

    folders: Sequence[str]
    machines: Collection[str]
    operators: Collection[str] | None = None
    """The workers' operators; None: unknown."""
    there: dict[str, NodeSpec] = field(factory=dict)
    gone: dict[str, str] = field(factory=dict)
    """Nodes that have ended, and how."""
    ran: dict[str, NodeSpec] = field(factory=dict)
    """Nodes that ran before the script and still do: a script may name them again."""
    doomed: set[str] = field(factory=set)
    """Nodes with an armed crash, which may or may not have ended."""
    clients: int = 0
    allows_cuts: bool = True
    cut: list[NodeSpec] = field(factory=list)
    """The nodes that have been cut since the last `heal`."""
    _ended: dict[str, NodeSpec] = field(factory=dict)

    def start(self, command: NodeSpec) -> None:
        """Start a node; UserError if it cannot be in this system."""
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
        """End a node."""
        self._ended[id] = self.node(id)
        del self.there[id]
        self.ran.pop(id, None)
        self.doomed.discard(id)
        self.gone[id] = how

    def restart(self, id: str) -> None:
        """Start a node again, whether or not it has ended."""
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
        """Require a node of each role."""
        for role in roles:
            if not any(node.role == role for node in self.there.values()):
                raise missing(role)

    def need_to_run(self, operators: Collection[str]) -> None:
        """Require what a run of these operators needs."""
        if self.operators is not None:
            for name in operators:
                if name not in self.operators:
                    raise no_operator(name, self.operators)
        self.need("storage", "worker", "scheduler")
