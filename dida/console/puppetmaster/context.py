"""The objects that the console's commands use while they execute."""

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
    """Gives a command access to the cluster, the console's output and the work in progress."""

    cluster: Cluster
    output: Output
    folders: Sequence[str]
    """The folders that are searched for the files that commands name."""
    work: LineWork
    storage: ConsoleStorage
    runs: ClientRuns
    monitors: Monitors
    crashes: ArmedCrashes
    cuts: NetworkCuts
    operators: Callable[[], Collection[str] | None] = tuple
    """Returns the names of the workers' operators, or None if they are unknown."""
    waits_until: float | None = None
    """The reactor time at which the current `wait` command finishes, or None if there is none."""
    _lines: dict[int, Line] = field(factory=dict)
    """The script line of each node command, keyed by `id()` because equal commands may be on several lines."""

    def say(self, *lines: str) -> None:
        """Print lines."""
        for text in lines:
            self.output.say(text)

    def named_by(self, command: NodeSpec, line: Line) -> None:
        """Remember which script line has started a node."""
        self._lines[id(command)] = line

    def line_of(self, command: NodeSpec) -> Line | None:
        """Return the script line that has started a node, or None if the node was running before the session."""
        return self._lines.get(id(command))
