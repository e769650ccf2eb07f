"""What the tests of the models share."""

from itertools import product
from random import Random
from unittest import mock

from dida.protocols.wire.messages import Ok, Read, UpdateIf, Write
from dida.protocols.wire.servers import ServerList
from dida.storage.replication.base.config import Config
from tools.sweeps.simulator.network import Cluster, Network
from tools.sweeps.simulator.verdict import answers

SERVES_WITHIN = 6.0
TWO_VIEWS = "two views serve"
LOST = "a commit is lost"
STALLED = "enough servers do not serve"


class Model(Cluster):
    def __init__(self, servers=3, lazy=False, start_deadline=1.0):
        config = Config(majority=True, ping_interval=0.2, ping_timeout=0.5, start_deadline=start_deadline)
        super().__init__(Random(1), servers, config, Network(mean_delay=0.001, lazy=lazy, sync=0.02 if lazy else 0.001))
        self.disks = True
        self.all = {str(node.number): node for node in self.nodes.values()}
        self.broken = []
        self.cut_at_failpoint = ""
        self.failpoint = self.on_failpoint
        self.check = lambda node: len(self.serving()) > 1 and self.broken.append(TWO_VIEWS)
        self.has_lost_data = False
        for node in self.all.values():
            self.start(node)
        assert self.run(5.0, lambda: all(answers(self, node) for node in self.all.values()))
        names = tuple(node.name for node in self.all.values())
        addresses = {each.id: each.address for each in self.named}
        self.on_start = lambda node: node.replica.membership.follow(ServerList(names, names), addresses.get)
        for node in self.all.values():
            self.on_start(node)
        self.value = "0"
        self.request(self.all["1"], Write("k", self.value, concern="all"))
        for size in range(servers - 1, 1, -1):
            self.step("12345"[:size])

    def on_failpoint(self, name, node):
        context = node.replica.context
        is_first_heartbeat = context.view is not None and not context.complete
        if name == self.cut_at_failpoint and (is_first_heartbeat or not name.startswith("heartbeat")):
            self.cut_at_failpoint = ""
            self.connect("")

    def connect(self, sides):
        self.cut.clear()
        for (one, a), (other, b) in product(self.all.items(), repeat=2):
            if not any(one in side and other in side for side in sides.split("|")):
                self.cut[a.url, b.url] = True

    def serving(self):
        return {node.replica.context.view_name for node in self.all.values() if answers(self, node)}

    def request(self, node, request):
        replies = []
        self.on_reply = lambda token, reply, node: replies.append(reply)
        self.ask(node.url, request, ("client", self.events))
        while not replies:
            self.run(self.now + 0.0005)
        return replies[0]

    def commit(self, node):
        """The links may be cut right after this, while the others have only prepared it."""
        read = self.request(node, Read("k", latest=True))
        if isinstance(read, Ok) and read.words[0] != self.value:
            self.broken.append(LOST)
        home = self.nodes[node.replica.context.home("k").url]
        reply = self.request(home, UpdateIf("k", self.value, self.value + "+"))
        assert self.broken or isinstance(reply, Ok), reply
        self.value += "+"
        self.connect("")

    def step(self, step):
        verb, _, servers = step.partition(" ")
        for node in map(self.all.get, servers):
            self.crash(node)
            if verb == "power":
                node.lose_power(mock.Mock(randint=min))
            elif verb == "empty":
                node.lose_disk()
            self.has_lost_data |= verb != "restart"
            self.start(node)
        if verb == "wait":
            self.run(self.now + 2.0)
        elif not servers:
            self.let_run(*step.split("@"))

    def let_run(self, sides, failpoint=""):
        self.connect(sides)
        self.cut_at_failpoint = failpoint
        groups = [[self.all[number] for number in side] for side in sides.split("|")]

        def serves(group):
            view = group[0].replica.context.view
            members = [member.incarnation for member in view.members] if view else []
            return members == [node.incarnation for node in group] and all(answers(self, node) for node in group)

        def is_over():
            return self.broken or (failpoint and not self.cut_at_failpoint) or all(map(serves, groups))

        self.run(self.now + SERVES_WITHIN, is_over)
        if failpoint and not self.cut_at_failpoint:
            return
        self.cut_at_failpoint = ""
        served = [group for group in groups if serves(group)]
        if served and not self.broken:
            self.commit(served[0][0])
        elif not self.has_lost_data and (len(self.all) == 3 or len(sides) == len(groups[0]) == len(self.all)):
            self.broken.append(STALLED)

    def play(self, steps):
        for step in steps:
            if not self.broken:
                self.step(step)
        return self.broken[0] if self.broken else None

    def summary(self):
        """Return what tells this state from others, with ballots as their places in the order of all."""
        nodes = [(node.replica.context, node.replica.membership) for node in self.all.values()]
        held = [context.view or membership.joining.recovered.view for context, membership in nodes]
        ballots = sorted({view.rank[1:] for view in held} | {membership.promise.ballot for _, membership in nodes})
        return tuple(
            (
                tuple(member.replica for member in view.members),
                len(view.before),
                context.complete if context.view else membership.joining.recovered.complete,
                context.view is None,
                membership.joining.has_unloaded_state,
                ballots.index(view.rank[1:]),
                ballots.index(membership.promise.ballot),
            )
            for view, (context, membership) in zip(held, nodes, strict=True)
        )
