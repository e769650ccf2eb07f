"""What the tests of views share."""

from msgspec.structs import replace

from dida.protocols.replication.views import Flush, Join, Load
from dida.protocols.wire.messages import Delete, LedgerCommit, Ok
from tests.storage.replication.state.support import Disks
from tests.support.lone_replica import in_view, member, prepared_by, sent, started, view_of

OLD = view_of("123", previous="4@1:1")
PREPARED = prepared_by("3:1")


def flush(replica, leader, number, replicas="123"):
    members = view_of(replicas).members
    message = Flush(sender=leader, view=OLD.name, number=number, members=members, leaving=(replica.context.me,))
    return replica.membership.on_flush(message, 0.0)


MISSED = view_of("123", 6, previous=OLD.name)


def asks(number, recovered=None, disk=True, **fields):
    """Return the request of a node's second life."""
    me = member(number, 2, disk)
    fields = {"complete": recovered is not None, **fields}
    return Join(cluster="dida", sender=me.incarnation, member=me, recovered=recovered, **fields)


def chosen(replica, now, *requests, fenced=False):
    """Return the replicas of the view that this one begins when these others are present, such as "13"."""
    for request in requests:
        replica.joining.on_join(request, now)
    members = replica.membership.first_view.members(0.0, fenced, now)
    return "".join(str(each.replica) for each in members or ())


HEARTBEAT = LedgerCommit({}, {"leader": "1", "Format/ledger": "7"})


class Daemons(Disks):
    def __init__(self, count=3, diskless="", **config):
        super().__init__(count, serves=False, **config)
        for node in self.nodes:
            node.is_diskless = str(node.number) in diskless

    def begin(self, *nodes):
        self.start(*nodes)
        assert self.serve(*nodes, within=7.0)

    def update(self, node, request):
        token = ("client", len(self.replies))
        self.cluster.ask(node.url, request, token)
        assert self.cluster.run(self.cluster.now + 2.0, lambda: token in self.replies)
        assert isinstance(self.replies[token], Ok)

    def stop(self, node):
        self.cluster.stop(node, 10.0)
        assert self.cluster.run(self.cluster.now + 5.0, lambda: node.replica is None)

    def isolate(self, *side):
        for one in side:
            for other in set(self.nodes) - set(side):
                self.cluster.cut[one.url, other.url] = self.cluster.cut[other.url, one.url] = True

    def status(self, node):
        return node.replica.status(self.cluster.time(node))

    def outcome(self, within=4.0):
        """Wait for one group of all that run. Return its keys, and the nodes that report a problem."""
        running = [node for node in self.nodes if node.replica]
        assert self.serve(*running, within=within)
        self.run(0.5)
        assert self.alike()
        keys = sorted(running[0].replica.state.store.page("", 100)[0])
        return keys, [node.name for node in running if self.status(node).get("problems")]


def stale_node_first(count=3, **options):
    """Return daemons of which s1 serves alone, although the others have replaced `old` by `new` without it."""
    daemons = Daemons(count, **options)
    one, *others = daemons.nodes
    daemons.begin(*daemons.nodes)
    daemons.write(one, "old")
    daemons.crash(one)
    assert daemons.serve(*others)
    daemons.update(others[0], Delete("old"))
    daemons.write(others[0], "new")
    daemons.crash(*others)
    daemons.begin(one)
    return daemons


EARLIER = (0, 1, "1:1")


def complete_ballot(leader, has, now=0.0):
    for each in sent(leader, Flush):
        leader.membership.on_flushed(each.peer, each.message, has, now)
    return leader.context.view


def run(replica, start, end, heard=()):
    """Tick from one time to another, while the members in `heard` show that they are alive."""
    for tick in range(round(4 * start), round(4 * end) + 1):
        for peer in heard:
            replica.detection.hear(peer, tick / 4)
        replica.membership.tick(tick / 4)


def ballots(replica):
    return sorted({each.message.number for each in sent(replica, Flush)})


def leading(**options):
    replica = in_view(1, OLD, **options)
    replica.membership.wants_transactions = True
    replica.membership.tick(0.0)
    return replica


def with_snapshot(recovered=None, **fields):
    replica = started(member(2, 2), recovered=recovered, majority=True)
    load = Load(sender="1:1", view="8@1:1", copy=1, part=0, last=True, state={}, **fields)
    replica.on_peer("load", replace(load, cluster="dida"), 0.0)
    assert replica.joining.loaded == "8@1:1"
    return replica


def kept(number):
    """Return a member that has entered view 6 and kept a prepared record, because it follows ballot 7."""
    replica = in_view(number, OLD)
    replica.state.prepare(PREPARED)
    flush(replica, "3:1", 7)
    replica.membership.on_install("1:1", MISSED, {}, 0.0)
    return replica
