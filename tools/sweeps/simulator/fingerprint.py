"""A hash of everything that the nodes of a simulation do. A change that alters no behaviour leaves it the same."""

from __future__ import annotations

from functools import partial
from hashlib import blake2b

from dida.protocols.wire import grammar
from dida.storage.replication.base.outputs import Answer, Discarded, Output, Persist, Send
from tools.sweeps.simulator.network import Cluster
from tools.sweeps.simulator.node import Node
from tools.sweeps.simulator.scenario import Simulation


class Fingerprint:
    """A running hash of a simulation's trace, and of the heartbeats, replies and disk entries that the trace omits."""

    def __init__(self) -> None:
        self._hash = blake2b(digest_size=8)

    def __str__(self) -> str:
        return self._hash.hexdigest()

    def add_line(self, text: str) -> None:
        """Add a line of the trace."""
        self._hash.update(text.encode())

    def follow(self, simulation: Simulation) -> None:
        """Add every output of the simulation's storage nodes from now on."""
        for cluster in (*simulation.clusters, simulation.start_orders.cluster):
            cluster.on_output = partial(self._add_output, cluster)

    def _add_output(self, cluster: Cluster, node: Node, output: Output) -> None:
        # The number of events so far shows a timer that has changed, even if it has had no other effect yet.
        self.add_line(f"{cluster.now!r} {cluster.events} {node.name}")
        self._hash.update(_encoded(output))


def _encoded(output: Output) -> bytes:
    match output:
        case Send():
            return f"send {output.url} {output.peer} {output.timeout!r} ".encode() + grammar.encode(output.message)
        case Answer():
            return grammar.encode_reply(output.reply)
        case Persist():
            return f"persist {output.mark} {output.soon} ".encode() + grammar.encode_lines(output.entries)
        case Discarded():
            return grammar.encode_lines(output.state.store.dump())
    return grammar.encode_lines([output])
