"""A fingerprint notices what the trace leaves out."""

import pytest
from msgspec.structs import replace

from dida.protocols.replication.pings import Heartbeat
from dida.storage.replication.base.entries import Began
from dida.storage.replication.base.outputs import Answer, Persist, Send
from tools.sweeps.simulator.fingerprint import Fingerprint
from tools.sweeps.simulator.scenario import Simulation, plan_of


def fingerprint(change):
    """Return that of a second of one seed, whose nodes act as usual but show their outputs with a change."""
    whole = Fingerprint()
    simulation = Simulation(1, whole.add_line, plan_of(1, {"disks": "yes", "replicas": "2"}))
    whole.follow(simulation)
    cluster, add = simulation.cluster, simulation.cluster.on_output
    cluster.on_output = lambda node, output: add(node, change(output))
    for node in cluster.nodes.values():
        cluster.start(node)
    cluster.run(1.0)
    return str(whole)


def other_heartbeat(output):
    if isinstance(output, Send) and isinstance(output.message, Heartbeat):
        return replace(output, message=replace(output.message, oldest=99))
    return output


def other_reply(output):
    if isinstance(output, Answer) and "sync" in output.reply.object:
        return replace(output, reply=replace(output.reply, object={}))
    return output


def other_entry(output):
    if isinstance(output, Persist) and output.entries and isinstance(output.entries[0], Began):
        return replace(output, entries=(replace(output.entries[0], versions=99), *output.entries[1:]))
    return output


@pytest.mark.parametrize("change", [other_heartbeat, other_reply, other_entry])
def test_it_covers_heartbeats_their_replies_and_the_disk(change):
    assert fingerprint(change) != fingerprint(lambda output: output) == fingerprint(lambda output: output)
