"""A restart changes no record, also if it begins from a checkpoint."""

from random import Random

from dida.protocols.replication.views import Member
from dida.protocols.wire.messages import (
    Commit,
    Create,
    Delete,
    Epoch,
    LedgerCommit,
    LedgerRead,
    No,
    Read,
    UpdateIf,
    Write,
)
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.entries import Began, FencedRun, Forgotten
from tools.sweeps.simulator.checkpoints import through_checkpoints
from tools.sweeps.simulator.network import Cluster, Network


class Group:
    """Three simulated nodes that restart through the real log and checkpoint."""

    def __init__(self, **config):
        self.cluster = Cluster(Random(1), 3, Config(**config), Network(mean_delay=0.001))
        self.nodes = list(self.cluster.nodes.values())
        self._replies = []
        self._segment_ends = {node: [] for node in self.nodes}
        self.cluster.disks = True
        self.cluster.on_reply = lambda token, reply, node: self._replies.append(reply)
        self.cluster.recover = lambda node, *rest: through_checkpoints(node.disk, self._segment_ends[node], *rest)
        for node in self.nodes:
            self.cluster.start(node)
        self.wait(2)

    def wait(self, seconds):
        self.cluster.run(self.cluster.now + seconds)

    def ask(self, node, request):
        self._replies.clear()
        self.cluster.ask(node.url, request, ("client",))
        assert self.cluster.run(self.cluster.now + 11, lambda: bool(self._replies))
        return self._replies[0]

    def end_segment(self, node):
        self._segment_ends[node].append(len(node.disk))

    def restart(self, *nodes):
        for node in nodes:
            self.cluster.stop(node, 5)
        assert self.cluster.run(self.cluster.now + 10, lambda: not any(node.replica for node in nodes))
        self.wait(0.5)
        for node in nodes:
            self.cluster.start(node)
        self.wait(2)


def test_a_deleted_record_does_not_return_with_a_checkpoint():
    """A plain write is held back as a segment ends. A ledger row and a record depend on it, and are deleted later."""
    group = Group(session_ttl=5.0)
    one, two, three = group.nodes
    group.ask(one, LedgerCommit({}, {"leader": "0"}))
    group.cluster.cut[one.url, three.url] = True
    after = group.ask(one, Write("a", "1")).object["after"]
    after = group.ask(two, Write("b", "1", after=after)).object["after"]
    group.wait(0.08)
    assert three.replica.state.held.records
    group.end_segment(three)
    group.cluster.cut.clear()
    group.wait(1)

    after = group.ask(one, LedgerCommit({}, {"Job/1": "queued"}, after=after)).object["after"]
    after = group.ask(one, Create("cart", "full", after=after)).object["after"]
    group.wait(1)
    group.end_segment(three)

    group.ask(two, Write("c", "1"))
    group.wait(1)
    group.ask(one, Commit({}, {"d": "1"}))
    group.ask(one, LedgerCommit({}, {"Job/1": None}, after=after))
    group.ask(one, Delete("cart", after=after))
    group.wait(10)
    group.restart(one)
    group.restart(three)

    replies = [group.ask(node, read) for read in (LedgerRead("Job/1"), Read("cart")) for node in group.nodes]
    assert [getattr(reply, "code", reply.words) for reply in replies] == ["no-such-record"] * 6


def test_a_rolling_restart_gives_no_version_twice():
    """s1 restarts while a tombstone is kept, so it keeps that for longer. s2 restarts after it has collected it."""
    group = Group(session_ttl=10.0)
    one, two, three = group.nodes
    group.ask(two, Write("key", "old"))
    group.ask(two, Delete("key"))
    for number in range(200):  # afterwards the log on disk no longer has the deletion
        group.ask(three, Write("other", str(number)))
    group.wait(3)
    group.restart(one)
    group.wait(4)
    assert one.replica.state.store.newest("key")
    assert not two.replica.state.store.newest("key")

    group.restart(two)
    group.ask(two, Write("key", "new"))
    group.wait(1)
    assert [group.ask(node, Read("key")).words[0] for node in group.nodes] == ["new"] * 3


def test_a_node_that_was_removed_while_it_ran_collects_its_tombstones():
    group = Group(session_ttl=20.0)
    one, _, three = group.nodes
    group.ask(one, Write("key", "old"))
    group.ask(one, Delete("key"))
    group.wait(1)
    group.cluster.pause(three)
    group.wait(5)
    group.cluster.resume(three)
    group.wait(20)
    assert three.replica.membership.times_fenced == 1
    assert [node.replica.state.store.newest("key") for node in group.nodes] == [None] * 3


def test_a_retry_after_a_restart_gets_the_first_refusal():
    """Without its timestamp, the client could read the record again after it has heard of the deletion."""
    group = Group()
    one = group.nodes[0]
    group.ask(one, Write("key", "old"))
    group.ask(one, Delete("key"))
    request = UpdateIf("key", "old", "new", id="session:1")
    first = group.ask(one, request)
    assert isinstance(first, No)
    assert first.object["after"]

    group.restart(*group.nodes)
    assert group.ask(one, request).object.keys() == first.object.keys()


def test_a_checkpoint_keeps_the_last_epoch_of_a_run_that_is_forgotten_twice():
    entries = [Began("1:1", 10), FencedRun("run", Epoch(3, "sc1")), Forgotten(("run",)), Forgotten(("run",))]
    recovered = through_checkpoints(entries, [3, 4], Config(), Member("1:2", 1, "s1", "node:5001"), 0.0)
    assert recovered.state.executed.refusal("run").object == {"last": 3}
