"""What commands work on."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence

from attrs import define, field

from dida.console.puppetmaster.armed_crashes import ArmedCrashes
from dida.console.puppetmaster.client_runs import ClientRuns
from dida.console.puppetmaster.cluster import Cluster
from dida.console.puppetmaster.console_storage import ConsoleStorage
from dida.console.puppetmaster.cuts import NetworkCuts
from dida.console.puppetmaster.line_work import LineWork, Output
from dida.console.puppetmaster.monitoring.monitors import Monitors
from dida.console.puppetmaster.node_spec import NodeSpec
from dida.console.syntax import Line


@define
class Context:
    """The system, the console, and the work that goes on."""

    cluster: Cluster
    output: Output
    folders: Sequence[str]
    """Where the files are that commands name."""
    work: LineWork
    storage: ConsoleStorage
    runs: ClientRuns
    monitors: Monitors
    crashes: ArmedCrashes
    cuts: NetworkCuts
    operators: Callable[[], Collection[str] | None] = tuple
    """Returns the names of the workers' operators, or None if they are unknown."""
    waits_until: float | None = None
    """When the current wait ends."""
    _lines: dict[int, Line] = field(factory=dict)
    """By `id` of a node command, as equal commands may stand on several lines."""

    def say(self, *lines: str) -> None:
        """Print lines."""
        for text in lines:
            self.output.say(text)

    def named_by(self, command: NodeSpec, line: Line) -> None:
        """Remember the line that has named a node."""
        self._lines[id(command)] = line

    def line_of(self, command: NodeSpec) -> Line | None:
        """Return the line that has named a node; None if the node ran before."""
        return self._lines.get(id(command))
