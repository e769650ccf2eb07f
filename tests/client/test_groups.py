"""Clients that begin without knowing the groups, on real storage nodes in memory and in virtual time."""

import pytest
from twisted.internet.defer import Deferred

from dida.base.addresses import StorageAddress
from dida.base.placement import Groups
from dida.base.versions import Version
from dida.client.requests.conversation import Conversation
from dida.client.requests.health import health_of
from dida.client.requests.watches import Watch
from dida.client.storage.operations import groups_in
from dida.client.storage.storage_client import StorageClient
from dida.client.system_client import Connections
from dida.errors import NoSuchVersion, Unavailable
from dida.http.idempotency import commit_once, new_session
from dida.protocols.line_client import ReconnectingClient
from dida.protocols.replication.views import Member
from dida.protocols.wire.journal import History
from dida.protocols.wire.messages import Commit, Epoch, ListRecords, Ok, Read, Status, Write
from dida.protocols.wire.records import Meta
from dida.storage.replication.base.config import Config
from dida.storage.server.node import StorageNode
from dida.worker.server.run_storage import RunStorage
from tests.support.linked_nodes import address_of
from tests.support.memory_network import MemoryNetwork, Pipe
from tests.support.runs import step_request

MEMBERS = [StorageAddress(n, f"s{n}", address_of(f"s{n}")) for n in (1, 2, 3, 4)]
KEYS = [f"k{number:02}" for number in range(20)]
SECOND = next(key for key in KEYS if Groups((1, 2, 3, 4), 2).of_key(key) == 1)


class TwoGroups(MemoryNetwork):
    """Two groups of two, which have all the keys."""

    def __init__(self, monkeypatch):
        super().__init__(monkeypatch)
        self.nodes = {}
        for each in MEMBERS:
            me = Member(f"{each.replica}:a", each.replica, each.id, str(each.address))
            self.nodes[each.id] = node = StorageNode(self, me, Config(replication_factor=2), MEMBERS)
            self.listen(each.address, node)
            node.start()
        self.run(2)
        call = self.twisted()
        for key in KEYS:
            call(Write(key, "v"))
        self.run(1)

    def twisted(self):
        client = StorageClient(self, MEMBERS[:1])
        return lambda request: self.result(client.call(request))

    def talk(self):
        return Conversation([str(MEMBERS[0].address)], new_session(), self.seconds)

    def conversation(self):
        talk, driver = self.talk(), Connections(self)
        return lambda request: self.result(driver.drive(talk.call(request)))

    def stop(self, *ids):
        for id in ids:
            self.nodes.pop(id).stop()
            self.close(address_of(id))
        self.run(1)


@pytest.fixture
def groups(monkeypatch):
    return TwoGroups(monkeypatch)


@pytest.fixture(params=["twisted", "conversation"])
def call(groups, request):
    """Makes a new client's calls. It was given only the first node."""
    return getattr(groups, request.param)()


def test_a_listing_covers_all_groups(call):
    assert list(call(ListRecords()).records) == KEYS


def test_a_listing_names_the_group_that_it_cannot_reach(groups, call):
    groups.stop("s3", "s4")
    with pytest.raises(Unavailable, match="storage group 2 of 2 does not serve"):
        call(ListRecords())


@pytest.mark.parametrize("stopped", [(), ("s3", "s4")])
def test_only_its_own_group_must_lack_a_version(groups, call, stopped):
    groups.stop(*stopped)
    for key in KEYS:
        if not stopped or Groups((1, 2, 3, 4), 2).of_key(key) == 0:
            with pytest.raises(NoSuchVersion):
                call(Read(key, Version(99, 1)))


def test_a_client_is_redirected_only_once(groups, call, monkeypatch):
    received, write = [], Pipe.write
    monkeypatch.setattr(Pipe, "write", lambda pipe, data: received.append(data) or write(pipe, data))
    for key in KEYS:
        call(Write(key, "w"))
    assert b"".join(received).count(b"not-here") == 1


def test_a_new_client_fences_every_group(groups):
    fencing = StorageClient(groups, MEMBERS[:1]).fence("r1", Epoch(1, "sc1"), 10.0)
    assert len(groups.result(Deferred.fromCoroutine(fencing))) == 2


def test_a_new_gateway_recognizes_a_key_that_another_has_used(groups):
    def commit(value, key):
        return groups.result(Connections(groups).drive(commit_once(groups.talk(), Commit({}, {SECOND: value}), key)))

    for key in map(str, range(10)):
        assert [commit("a", key)[1], commit("a", key)[1], commit("b", key)] == [False, True, (None, True)]


def test_a_dead_group_makes_the_system_down(groups):
    groups.stop("s3", "s4")
    links = [ReconnectingClient(groups, address_of(id).host, 1) for id in groups.nodes]
    health = health_of([{**groups.result(link.ask(Status(), 5)).object, "state": "ready"} for link in links])
    assert (health.verdict, health.reasons[0]) == ("down", "no storage node of group 2 is serving")


def test_a_new_worker_labels_its_first_update_with_the_right_group(groups, monkeypatch):
    labels, journal = [], History.journal
    monkeypatch.setattr(
        History, "journal", lambda history, call, group: labels.append(group) or journal(history, call, group)
    )
    meta = Meta(run="r1-x", scheduler="localhost:2000")
    storage = RunStorage(StorageClient(groups, MEMBERS[:1]), meta, 10.0, History(step_request(meta)))
    groups.result(storage.write(SECOND, "w"))
    assert labels == [1]


def test_a_new_client_confirms_nothing_while_a_group_is_dead(groups):
    groups.stop("s3", "s4")
    with pytest.raises(Unavailable, match="group 2 of 2"):
        groups.result(Deferred.fromCoroutine(StorageClient(groups, MEMBERS[:1]).confirm({}, 5.0)))


def test_a_starting_node_that_cannot_name_its_members_does_not_name_the_groups():
    assert groups_in(Ok((), {"view": "", "groups": [[1, 2], [3, 4]], "members": []})) is None


def test_a_watch_of_a_prefix_covers_all_groups(groups):
    watch, driver, call = Watch(groups.talk(), "k*", None), Connections(groups), groups.twisted()
    groups.result(driver.drive(watch.start()))
    for key in KEYS:
        call(Write(key, "w"))
    batches = [groups.result(driver.drive(watch.poll())) for _ in range(10)]
    assert sorted(change.key for batch in batches for change in batch.changes) == KEYS


def test_a_watch_begins_while_a_group_is_down_and_lists_that_group_when_it_answers(groups):
    ports, outages = dict(groups.ports), []
    for id in ("s3", "s4"):
        del groups.ports[address_of(id)]
    watch, driver = Watch(groups.talk(), "k*", outages.append), Connections(groups)
    groups.result(driver.drive(watch.start()))
    assert not any(groups.result(driver.drive(watch.poll())).changes for _ in range(4))
    assert len(outages) == 1

    groups.ports.update(ports)
    batches = [groups.result(driver.drive(watch.poll())) for _ in range(30)]
    ((changes, gap),) = [batch for batch in batches if batch.changes]
    assert gap
    assert [change.key for change in changes] == [key for key in KEYS if Groups((1, 2, 3, 4), 2).of_key(key) == 1]


def test_a_watch_does_not_begin_while_no_group_answers(groups, monkeypatch):
    def refuse(*arguments):
        raise Unavailable("nobody answers")

    talk = groups.talk()
    monkeypatch.setattr(talk, "poll_changes", refuse)
    with pytest.raises(Unavailable, match="nobody answers"):
        groups.result(Connections(groups).drive(Watch(talk, "k*", None).start()))


def test_the_reply_to_a_watch_may_take_the_clients_deadline_to_arrive(groups, monkeypatch):
    talk, driver, steps = groups.talk(), Connections(groups), []
    watch = Watch(talk, "k*", None)
    groups.result(driver.drive(watch.start()))
    monkeypatch.setattr(driver, "ask", lambda step, ask=driver.ask: steps.append(step) or ask(step))
    groups.result(driver.drive(watch.poll()))
    assert [step.transfer_time for step in steps] == [talk.deadline]
