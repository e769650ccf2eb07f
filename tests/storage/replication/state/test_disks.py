"""Replicas with disks, in virtual time: who begins after a restart of all, with which state, and what is copied."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from attrs import evolve
from msgspec.structs import replace

from dida.errors import UNAVAILABLE, UNKNOWN_OUTCOME
from dida.protocols.replication.commit import Ended, Prepare, Release, Wanted
from dida.protocols.replication.records import Record
from dida.protocols.replication.views import Install, Join, Load
from dida.protocols.wire.messages import (
    Commit,
    Epoch,
    Error,
    Fence,
    LedgerCommit,
    LedgerRead,
    No,
    Ok,
    Read,
    Reply,
    Request,
    UpdateIf,
    WatchKey,
    Write,
)
from dida.storage.replication.base.config import Config
from dida.storage.replication.base.entries import Copied, Entered
from dida.storage.replication.base.outputs import GivenUp, Persist
from dida.storage.replication.state import replica_state
from dida.storage.replication.state.recovery import replay
from tests.storage.replication.state.support import Disks
from tools.sweeps.simulator.node import Node

pytestmark = pytest.mark.slow


def test_a_member_that_was_away_gets_only_what_has_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The copy has the records that were written meanwhile, and those that only it had; not the others."""
    monkeypatch.setattr(replica_state, "TRUNCATION_ENTRY_RECORDS", 1)
    disks = Disks()
    one, two, three = disks.nodes
    for number in range(30):
        disks.write(one, f"old{number}")
    disks.crash(three)
    assert disks.serve(one, two)
    disks.write(two, "new")
    disks.write(two, "old3", "another")
    disks.lines.clear()
    disks.start(three)
    assert disks.serve(one, two, three)
    copied = "".join(line for line in disks.lines if " load {" in line)
    assert '"changed":' in copied
    assert "another" in copied
    assert "old5" not in copied
    disks.run(1.0)
    assert disks.alike()


def test_changes_alone_need_the_state_that_they_change() -> None:
    """Two sides of a partition give a node what has changed since it was in their views: the second one comes too late,
    for the state is that of the first one now."""
    disks = Disks()
    one, two, three = disks.nodes
    disks.crash(three)
    assert disks.serve(one, two)
    disks.start(three)
    assert three.replica is not None
    state: dict[str, Any] = {"changed": [], "have": {}, "value_ts": {}, "cuts": {}}
    for leader in ("1:9", "2:9"):
        load = Load(cluster="dida", sender=leader, view=f"9@{leader}", copy=1, part=0, last=True, state=state)
        three.replica.on_peer("load", replace(load, lineage=three.replica.context.lineage), disks.cluster.now)
    assert three.replica.joining.loaded == "9@1:9"


def test_the_former_life_enters_a_view_amid_a_copy() -> None:
    """The parts of the copy that came before count after a restart, too."""
    disks = Disks()
    one, two, three = disks.nodes
    for number in range(5):
        disks.write(one, f"key{number}")
    disks.crash(three)
    assert disks.serve(one, two)
    three.lose_disk()
    disks.start(three)
    assert disks.serve(one, two, three)
    assert three.replica is not None
    entries = list(three.disk)
    first = next(at for at, entry in enumerate(entries) if isinstance(entry, Copied))
    assert isinstance(entries[first + 1], Copied)
    (entered,) = (entry for entry in entries if isinstance(entry, Entered))
    former = replace(entered, incarnation="3:1", copied="", base={}, found=())
    entries.insert(first + 1, former)
    recovered = replay(entries, Config(), three.replica.context.me, 0.0)
    assert [recovered.state.store.newest(f"key{number}") is not None for number in range(5)] == [True] * 5


def test_a_copy_that_was_never_used() -> None:
    """A node dies when it has got the state of others, before it is in their view. They are lost, and it begins with
    what it had itself: after another restart, too."""
    disks = Disks()
    one, two, three = disks.nodes
    disks.write(one, "key", "old")
    disks.crash(three)
    assert disks.serve(one, two)
    disks.write(one, "key", "new")
    disks.kill_at("flush.receive", three)
    disks.start(three)
    disks.run(1.0)
    assert three.replica is None
    disks.crash(one, two)
    disks.start(three)
    assert disks.serve(three, within=10.0)
    assert disks.value(three, "key") == "old"
    disks.crash(three)
    disks.start(three)
    assert disks.serve(three, within=5.0)
    assert disks.value(three, "key") == "old"


def test_nobody_begins_without_a_disk_that_may_have_the_state() -> None:
    """Two of three have lost their disks: with empty ones they wait for the third."""
    disks = Disks()
    one, two, three = disks.nodes
    disks.write(one, "key")
    disks.crash(one, two, three)
    one.lose_disk()
    two.lose_disk()
    disks.start(one, two)
    assert not disks.serve(one, two, within=30.0)
    assert one.replica is not None
    assert one.replica.status(disks.cluster.now)["waits_for"] == ["s3"]
    disks.start(three)
    assert disks.serve(one, two, three, within=10.0)
    assert disks.value(one, "key") == "value"


@pytest.mark.parametrize("membership", ["available", "majority"])
def test_a_member_of_the_last_view_does_not_come_back(membership: str) -> None:
    """The others wait for it until the deadline. What it has alone is given up when it comes later."""
    disks = Disks(majority=membership == "majority")
    one, two, three = disks.nodes
    disks.write(one, "key")
    disks.crash(one, two, three)
    disks.start(one, two)
    assert not disks.serve(one, two, within=4.0)
    assert disks.serve(one, two, within=2.0)
    assert one.replica is not None
    assert one.replica.context.view is not None
    assert (one.replica.context.view.era > 0) == (membership == "available")
    disks.write(one, "key", "another")
    disks.start(three)
    assert disks.serve(one, two, three, within=5.0)
    assert disks.value(three, "key") == "another"


def test_the_deadline_begins_when_the_node_can_ask() -> None:
    """A node says nothing before its first sync. If that takes longer than the deadline, it still joins those that
    serve, and does not begin beside them."""
    disks = Disks()
    one, two, three = disks.nodes
    disks.crash(one, two, three)
    disks.start(three)
    assert disks.serve(three, within=10.0)
    disks.write(three, "key")
    two.sync_at = disks.cluster.now + 8.0
    disks.start(two)
    assert disks.serve(two, three, within=10.0)
    assert disks.value(two, "key") == "value"


@pytest.mark.parametrize("returns", [True, False])
def test_an_older_disk_waits_anew_when_a_newer_one_goes_away(returns: bool) -> None:
    """s1 has heard that s2 has a newer view, and both wait for s3. A restart of s2 must not make s1 begin at once."""
    disks = Disks(3, start_deadline=3.0)
    one, two, three = disks.nodes
    disks.crash(one)
    assert disks.serve(two, three)
    disks.write(two, "newer")
    disks.crash(two, three)
    disks.start(one)
    disks.run(1.5)
    disks.start(two)
    disks.run(2.0)
    disks.crash(two)
    assert not disks.serve(one, within=2.0)
    if returns:
        disks.start(two)
        assert disks.serve(one, two, within=6.0)
        assert disks.value(one, "newer") == "value"
    else:
        assert disks.serve(one, within=3.0)


def test_less_than_half_of_a_majority_waits_for_ever() -> None:
    disks = Disks(majority=True)
    one, two, three = disks.nodes
    disks.crash(one, two, three)
    disks.start(two)
    assert not disks.serve(two, within=60.0)
    disks.start(three)
    assert disks.serve(two, three, within=10.0)


def test_who_has_shut_down_first_waits_for_those_that_went_on() -> None:
    """Its state is older for certain. It begins with that when the others do not come for a long time."""
    disks = Disks()
    one, two, three = disks.nodes
    for node in (three, two):
        disks.cluster.stop(node, 10.0)
        disks.run(3.0)
        assert node.replica is None
    disks.write(one, "key")
    disks.crash(one)
    disks.start(two, three)
    assert not disks.serve(two, three, within=15.0)
    assert two.replica is not None
    assert two.replica.status(disks.cluster.now)["waits_for"] == ["s1"]
    assert disks.cluster.run(disks.cluster.now + 10.0, lambda: two.replica is not None and two.replica.context.serving)


def test_a_group_from_a_backup_does_not_mix_with_the_old_one() -> None:
    """A node of another lineage is refused, and both say why."""
    disks = Disks()
    one, two, three = disks.nodes
    disks.crash(three)
    assert disks.serve(one, two)
    three.disk = [  # as if it had been restored
        replace(entry, view=replace(entry.view, lineage="another")) if isinstance(entry, Entered) else entry
        for entry in three.disk
    ]
    disks.lines.clear()
    disks.start(three)
    disks.run(8.0)
    assert disks.serve(one, two)
    assert any("another group" in line for line in disks.lines)


def test_a_node_that_was_removed_while_it_lived_keeps_what_it_has() -> None:
    """It was paused, and removed. The only other node dies, with its disk, before it can give its state: what the first
    one has counts again."""
    disks = Disks(2)
    one, two = disks.nodes
    disks.write(one, "key")
    disks.cluster.pause(two)
    assert disks.serve(one, within=3.0)
    disks.kill_at("load.send", one)
    disks.cluster.resume(two)
    disks.run(1.0)
    assert one.replica is None
    one.lose_disk()
    disks.start(one)
    assert disks.serve(one, two, within=10.0)
    assert disks.value(one, "key") == "value"
    disks.crash(one, two)
    disks.start(one, two)
    assert disks.serve(one, two)
    assert disks.value(two, "key") == "value"


@pytest.mark.parametrize("others", [False, True])
def test_the_leader_dies_as_it_sends_the_first_view(others: bool) -> None:
    """With a majority the others enter that view after all: else its own disk would count for too little."""
    disks = Disks(serves=False, majority=True)
    one, two, three = disks.nodes
    disks.kill_at("install.send", one, *((two, three) if others else ()))
    disks.start(one, two, three)
    disks.run(1.0)
    disks.start(*(node for node in disks.nodes if node.replica is None))
    assert disks.serve(one, two, three, within=5.0)


def test_a_promise_outlives_the_process() -> None:
    """A member has promised to follow a change of the view, whose leader dies, and then dies, too."""
    disks = Disks()
    one, two, three = disks.nodes
    disks.kill_at("install.send", one, two)
    disks.crash(three)
    disks.run(1.0)
    assert two.replica is None
    assert not two.has_entered("2@1:1")
    disks.start(two)
    assert two.replica.membership.promise.ballot == (2, "1:1")


def test_a_slow_disk_stops_nobody_else() -> None:
    """Its node answers heartbeats meanwhile: reads at the others go on."""
    disks = Disks()
    one, _, three = disks.nodes
    disks.write(one, "key")
    three.sync_at = disks.cluster.now + 8.0
    disks.cluster.ask(one.url, Write("another", "value"), "another")
    for number in range(10):
        disks.run(0.5)
        disks.cluster.ask(one.url, Read("key", deadline=0.3), f"read{number}")
    disks.run(0.5)
    assert all(isinstance(disks.replies.get(f"read{number}"), Ok) for number in range(10))


@pytest.mark.parametrize("majority", [False, True])
@pytest.mark.parametrize("number", [0, 2])
def test_the_others_go_on_without_a_full_disk(number: int, majority: bool) -> None:
    """They have all that its node has confirmed; it is back when there is room again. It may have led them."""
    disks = Disks(majority=majority)
    full = disks.nodes[number]
    others = [node for node in disks.nodes if node is not full]
    disks.cluster.ask(full.url, Write("key", "value"), "key")
    disks.run(0.01)
    disks.fill(full, True)
    assert disks.serve(*others)
    assert isinstance(disks.replies["key"], Ok)
    assert disks.value(others[0], "key") == "value"
    disks.write(others[0], "another")
    disks.cluster.ask(full.url, Read("key"), "read")
    disks.run(0.1)
    assert isinstance(disks.replies["read"], Error)
    disks.run(3.0)
    assert disks.serve(*others)
    disks.fill(full, False)
    assert disks.serve(*disks.nodes)
    disks.run(1.0)
    assert disks.alike()


def test_where_all_disks_are_full_reads_go_on() -> None:
    disks = Disks()
    one = disks.nodes[0]
    disks.write(one, "key")
    for node in disks.nodes:
        disks.fill(node, True)
    disks.run(3.0)
    assert disks.serve(*disks.nodes)
    disks.cluster.ask(one.url, Read("key"), "read")
    disks.run(0.1)
    assert isinstance(disks.replies["read"], Ok)


@pytest.mark.parametrize("stays", [True, False])
def test_who_leaves_waits_for_the_disk_of_who_stays(stays: bool) -> None:
    """The view without it may be gone with the power: then nobody may remember it."""
    disks = Disks(2)
    one, two = disks.nodes
    disks.write(one, "key")

    def slow(name: str, node: Node) -> None:
        if name == "flush.answered":
            one.sync_at = disks.cluster.now + 1.0

    disks.cluster.failpoint = slow
    disks.cluster.stop(two, 30.0)
    disks.run(4.0 if stays else 1.5)
    assert (two.replica is None) == stays
    disks.crash(one, two)
    one.lose_power(Random(2))
    disks.cluster.failpoint = None
    disks.start(one, two)
    assert disks.serve(one, two)


@pytest.mark.parametrize("count", [1, 3])
def test_all_leave_while_a_disk_is_slow(count: int) -> None:
    """Each ends, that one when its disk has all; its clients hear by their deadlines that nothing is known, or at once
    that it leaves."""
    disks = Disks(count)
    one = disks.nodes[0]
    one.sync_at = disks.cluster.now + 4.0
    disks.cluster.ask(one.url, Write("key", "value", deadline=2.0), "waits")
    disks.run(0.2)
    for node in disks.nodes:
        disks.cluster.stop(node, 3.0)
    disks.run(1.3)
    disks.cluster.ask(one.url, Write("key", "late", deadline=2.0), "late")
    disks.run(0.7)
    assert [disks.replies[token].code for token in ("waits", "late")] == [UNKNOWN_OUTCOME, UNAVAILABLE]
    assert one.replica is not None
    disks.run(3.0)
    assert not any(node.replica for node in disks.nodes)


def test_all_that_was_given_up_is_counted() -> None:
    """Cut off from the others a node goes on alone twice; what it has written is lost with the second view."""
    disks = Disks()
    one, two, three = disks.nodes
    cut = {pair: True for other in (two, three) for pair in ((one.url, other.url), (other.url, one.url))}
    disks.cluster.cut.update(cut)
    assert disks.serve(one)
    for number in range(5):
        disks.write(one, f"first{number}")
    for _ in range(3):
        disks.crash(three)
        assert disks.serve(two)
        disks.start(three)
        assert disks.serve(two, three)
    disks.write(two, "theirs")
    disks.cluster.failpoint = lambda name, node: "drop" if name == "load.send" else None
    disks.cluster.cut.clear()
    disks.run(0.5)
    assert not disks.serve(one, within=0.0)
    disks.cluster.cut.update(cut)
    assert disks.serve(one, within=10.0)
    disks.write(one, "second")
    disks.cluster.failpoint = None
    disks.cluster.cut.clear()
    assert disks.serve(one, two, three)
    assert one.replica is not None
    assert one.replica.membership.losses.discarded == 6


def test_a_member_whose_disk_is_slow_is_not_silent() -> None:
    """It has entered a view, and answers no heartbeat before its disk has that."""
    disks = Disks(2)
    one, two = disks.nodes
    disks.crash(two)
    assert disks.serve(one)

    def slow(name: str, node: Node) -> None:
        if name == "install.send":
            one.sync_at = two.sync_at = disks.cluster.now + 2.0

    disks.cluster.failpoint = slow
    disks.start(two)
    assert disks.serve(one, two)
    disks.run(0.4)
    disks.cluster.pause(two)
    disks.run(0.25)
    disks.cluster.resume(two)
    disks.run(3.0)
    assert disks.serve(one, two)
    assert one.replica is not None
    assert one.replica.context.view is not None
    assert one.replica.context.view.number == 3


def test_who_was_removed_waits_for_a_slow_disk() -> None:
    """The other one has gone on without it, and can't say so yet."""
    disks = Disks(2)
    one, two = disks.nodes
    disks.cluster.pause(two)
    one.sync_at = disks.cluster.now + 2.5
    assert disks.serve(one, within=1.5)
    disks.cluster.resume(two)
    assert not disks.serve(two, within=1.5)
    assert disks.serve(one, two, within=3.0)


def test_who_was_removed_asks_those_outside_its_view() -> None:
    """One of them has the state now, and can't say so yet. The only other member is silent."""
    disks = Disks()
    one, two, three = disks.nodes
    disks.crash(three)
    assert disks.serve(one, two)
    disks.cluster.pause(two)
    assert disks.serve(one)
    disks.start(three)
    assert disks.serve(one, three)
    disks.cluster.pause(one)
    three.sync_at = disks.cluster.now + 2.5
    assert disks.serve(three)
    disks.cluster.resume(two)
    assert not disks.serve(two, within=1.5)
    assert disks.serve(two, three, within=3.0)


def test_a_removed_node_does_not_count_a_pause_as_waiting() -> None:
    """After the start deadline it may begin with what it has; while it was paused it has asked nobody."""
    disks = Disks(2)
    one, two = disks.nodes
    disks.cluster.failpoint = lambda name, node: "drop" if name == "load.send" else None
    disks.cluster.pause(two)
    assert disks.serve(one)
    disks.cluster.resume(two)
    disks.run(20.0)
    disks.cluster.pause(two)
    disks.run(10.0)
    assert two.replica is not None
    two.replica.tick(disks.cluster.time(two))  # its timers come before the replies
    assert not two.replica.membership.leads
    assert two.replica.context.view is None


def test_an_error_waits_for_no_disk() -> None:
    """A node learns that it was removed, while its disk is slow: its clients hear it all the same."""
    disks = Disks(2)
    one, two = disks.nodes
    disks.write(one, "key")
    disks.cluster.pause(two)
    assert disks.serve(one, within=3.0)
    disks.cluster.resume(two)
    two.sync_at = disks.cluster.now + 8.0
    disks.cluster.ask(two.url, UpdateIf("key", "value", "other"), "late")
    disks.run(1.5)
    assert isinstance(disks.replies["late"], Error)


def test_a_crowd_waits_for_the_disk_of_one_node() -> None:
    """Each that begins ends at once, as there is nobody to ask."""
    disks = Disks(1)
    (one,) = disks.nodes
    disks.write(one, "stock")
    one.sync_at = disks.cluster.now + 0.1
    for n in range(900):
        disks.cluster.ask(one.url, UpdateIf("stock", "value", "less", id=f"c{n}:1"), f"c{n}")
    disks.run(0.5)
    assert [type(disks.replies[f"c{n}"]) for n in range(900)] == [Ok] + 899 * [No]


def test_a_no_that_came_with_a_commit_outlives_the_process() -> None:
    """Power is lost as soon as the client has it: the same update again changes nothing still."""
    disks = Disks(1, sync=0.1)
    (one,) = disks.nodes
    disks.write(one, "key")
    late = UpdateIf("key", "value", "late", id="b:1", retry=False)
    disks.cluster.ask(one.url, UpdateIf("key", "value", "other", id="a:1", retry=False), "first")
    disks.cluster.ask(one.url, late, "late")
    assert disks.cluster.run(disks.cluster.now + 1.0, lambda: "late" in disks.replies)
    assert isinstance(disks.replies.pop("late"), No)
    disks.crash(one)
    del one.disk[one.synced :]
    disks.start(one)
    assert disks.serve(one)
    disks.write(one, "key")
    disks.cluster.ask(one.url, replace(late, retry=True), "late")
    disks.run(0.5)
    assert isinstance(disks.replies["late"], No)


@pytest.mark.parametrize("leaves", [False, True])
def test_a_removed_node_confirms_nothing(leaves: bool) -> None:
    """A write waits for the disk while its node is removed: the others may go on without it, so the client must not
    hear that it is done."""
    disks = Disks(2)
    one, two = disks.nodes
    disks.write(one, "key")
    two.sync_at = disks.cluster.now + 0.1
    disks.cluster.ask(two.url, Write("late", "value"), "late")
    disks.run(0.03)
    if leaves:
        disks.cluster.stop(two, 0.0)
        disks.run(0.03)
    disks.cluster.pause(two)
    assert disks.serve(one, within=3.0)
    assert "late" not in disks.replies
    disks.cluster.resume(two)
    disks.run(0.5)
    assert isinstance(disks.replies["late"], Error)


def test_a_write_is_confirmed_when_the_view_holds_again() -> None:
    """The disk has it while the members do not hear each other; then they do."""
    disks = Disks(2, ping_timeout=2.0)
    one, two = disks.nodes
    disks.run(1.0)
    disks.cluster.pause(one)
    two.sync_at = disks.cluster.now + 1.75
    disks.cluster.ask(two.url, Write("late", "value"), "late")
    disks.run(1.85)
    assert "late" not in disks.replies
    disks.cluster.resume(one)
    disks.run(0.2)
    assert isinstance(disks.replies["late"], Ok)


def test_a_read_shows_nothing_that_others_may_not_have() -> None:
    """A value that is on disk may depend on something that is not: the reply waits, or the next read, at another node,
    would show an older value."""
    disks = Disks(sync=0.05)
    disks.write(disks.nodes[0], "key", "a")
    assert disks.nodes[0].replica is not None
    home = disks.nodes[disks.nodes[0].replica.context.home("key").replica - 1]
    other = next(node for node in disks.nodes if node is not home)
    disks.cluster.ask(home.url, UpdateIf("key", "a", "b"), "update")
    assert disks.cluster.run(disks.cluster.now + 2.0, lambda: "update" in disks.replies)
    disks.cluster.ask(home.url, Read("key"), "first")
    assert disks.cluster.run(disks.cluster.now + 2.0, lambda: "first" in disks.replies)
    first = disks.replies["first"]
    disks.cluster.ask(other.url, Read("key", after=first.object["after"]), "second")
    disks.run(1.0)
    assert (first.words[0], disks.replies["second"].words[0]) == ("b", "b")


def test_what_is_given_up_is_counted() -> None:
    """A node that comes after the others have begun without it says what it had alone."""
    disks = Disks(2, gossip_delay=60.0)
    one, two = disks.nodes
    disks.cluster.ask(two.url, Write("key", "value"), "key")
    assert disks.cluster.run(disks.cluster.now + 1.0, lambda: "key" in disks.replies)
    disks.crash(one, two)
    disks.start(one)
    assert disks.serve(one, within=10.0)
    disks.write(one, "theirs")
    disks.start(two)
    assert disks.serve(one, two, within=5.0)
    assert two.replica is not None
    assert two.replica.status(disks.cluster.now)["discarded"] == 1
    assert any("they are discarded" in line for line in disks.lines)


def test_the_only_member_executes_a_retry() -> None:
    """It compares the value under the lock first, and then has only its own disk to wait for."""
    disks = Disks(1, sync=0.05)
    one = disks.nodes[0]
    disks.write(one, "key", "a")
    disks.cluster.ask(one.url, UpdateIf("key", "a", "b", id="client:1", retry=True), "update")
    disks.run(0.5)
    assert isinstance(disks.replies.get("update"), Ok)


def test_the_only_member_does_not_know_what_its_disk_has() -> None:
    """An update is late because the disk is slow, and the node dies: the client must not hear that nothing has changed,
    for the next process commits it."""
    disks = Disks(1)
    one = disks.nodes[0]
    disks.write(one, "key", "a")
    one.sync_at = disks.cluster.now + 8.0
    disks.cluster.ask(one.url, UpdateIf("key", "a", "b", deadline=0.3), "update")
    disks.run(1.0)
    assert disks.replies["update"].code == UNKNOWN_OUTCOME
    disks.crash(one)
    disks.start(one)
    assert disks.serve(one)
    assert disks.value(one, "key") == "b"


def test_no_reply_depends_on_what_may_be_lost() -> None:
    """A client reads one record while another client's write is not on disk yet. That is lost with the power, and the
    first client never hears of it."""
    disks = Disks(1)
    one = disks.nodes[0]
    disks.write(one, "key")
    one.sync_at = disks.cluster.now + 1.0
    disks.cluster.ask(one.url, Write("another", "value"), "write")
    disks.cluster.ask(one.url, Read("key"), "read")
    disks.run(0.1)
    assert "write" not in disks.replies
    after = disks.replies["read"].object["after"]
    disks.crash(one)
    del one.disk[one.synced :]
    disks.start(one)
    assert disks.serve(one)
    disks.cluster.ask(one.url, Read("key", after=after), "again")
    disks.run(1.0)
    assert isinstance(disks.replies["again"], Ok)


def test_what_was_given_up_does_not_win_later() -> None:
    """Each of two nodes has begun without the other. Together they go on from the view that served last, though the
    other one has a higher number."""
    disks = Disks(2)
    one, two = disks.nodes
    disks.crash(one, two)
    for _ in range(3):
        disks.start(one)
        assert disks.serve(one, within=10.0)
        disks.write(one, "given up")
        disks.crash(one)
    disks.start(two)
    assert disks.serve(two, within=10.0)
    disks.write(two, "key")
    disks.crash(two)
    disks.start(one, two)
    assert disks.serve(one, two, within=5.0)
    assert disks.value(one, "key") == "value"


def test_half_of_an_incomplete_view_waits_for_half_of_the_one_before() -> None:
    """Two of five have entered a view of three. The third one has not, and might make another view with the rest."""
    disks = Disks(5, majority=True)
    one, two, three, *rest = disks.nodes

    def failpoint(name: str, node: Node) -> str | None:
        if name == "install.receive" and node is three:
            disks.crash(three)
            return "kill"
        return None

    disks.cluster.failpoint = failpoint
    disks.crash(*rest)
    assert disks.cluster.run(disks.cluster.now + 2.0, lambda: three.replica is None)
    disks.run(0.05)
    disks.crash(one, two)
    disks.cluster.failpoint = None
    disks.start(one, two)
    disks.run(10.0)
    for node in (one, two):
        assert node.replica is not None
        assert not node.replica.context.serving
    disks.start(three)
    assert disks.serve(one, two, three, within=10.0)


def test_the_leader_has_on_disk_what_the_view_begins_with() -> None:
    """It got a record from the other node for the new view, which that node enters; then the power fails. The group
    goes on, though the leader's disk does not have that view."""
    disks = Disks(2, majority=True, gossip_delay=60.0, write_concern=1)
    one, two = disks.nodes
    disks.write(two, "key")
    disks.crash(one, two)

    def failpoint(name: str, node: Node) -> str | None:
        if name == "flush.answered" and node is one:
            one.sync_at = disks.cluster.now + 1.0
        return None

    disks.cluster.failpoint = failpoint
    disks.start(one, two)
    disks.run(0.8)
    disks.cluster.failpoint = None
    disks.crash(one, two)
    del one.disk[one.synced :]
    one.sync_at = disks.cluster.now
    disks.start(one, two)
    assert disks.serve(one, two, within=5.0)
    assert disks.value(one, "key") == "value"


def test_who_can_not_change_the_view_gives_no_snapshot() -> None:
    """The other member is silent. It may have begun a view with the node that joins, which another snapshot would keep
    from entering that."""
    disks = Disks(majority=True)
    one, two, three = disks.nodes
    disks.crash(three)
    assert disks.serve(one, two)
    three.lose_disk()
    disks.cluster.pause(one)
    disks.run(2.0)
    disks.lines.clear()
    disks.start(three)
    disks.run(2.0)
    assert not any(" load {" in line for line in disks.lines)
    disks.cluster.resume(one)
    assert disks.serve(one, two, three, within=5.0)


def test_what_a_disk_syncs_at_once() -> None:
    """The node that answers a write does, the others have time: unless a client reads the record there, or wants them
    to have it."""
    disks = Disks()
    one, two, _ = disks.nodes
    soon: list[tuple[str, bool, int]] = []
    persist = disks.cluster._persist

    def note(node: Node, output: Persist) -> None:
        soon.append((node.name, output.soon, len(output.entries)))
        persist(node, output)

    disks.cluster._persist = note  # type: ignore[method-assign,assignment]
    disks.write(one, "key")
    assert soon[0][:2] == ("s1", True)
    assert {name: any(now for each, now, _ in soon if each == name) for name in ("s2", "s3")} == {
        "s2": False,
        "s3": False,
    }
    soon.clear()
    two.sync_at = disks.cluster.now + 0.1
    disks.cluster.ask(one.url, Write("key", "new"), "write")
    assert disks.cluster.run(disks.cluster.now + 1.0, lambda: disks.value(two, "key") == "new")
    disks.cluster.ask(two.url, Read("key"), "read")
    assert disks.cluster.run(disks.cluster.now + 0.05, lambda: ("s2", True, 0) in soon)
    disks.run(0.2)
    assert disks.replies["read"].words[0] == "new"
    soon.clear()
    disks.cluster.ask(one.url, Write("key", "held", concern="all"), "held")
    disks.run(0.2)
    assert {name for name, now, count in soon if now and count} == {"s1", "s2", "s3"}


def test_a_watch_begins_without_waiting_for_the_disk() -> None:
    """What is not synced yet is its first change."""
    disks = Disks(1)
    (node,) = disks.nodes
    disks.write(node, "k")
    node.sync_at = disks.cluster.now + 0.15
    disks.cluster.ask(node.url, Write("k", "new"), "write")
    disks.run(0.01)
    disks.cluster.ask(node.url, WatchKey("k", deadline=0.0), "begin")
    disks.run(1)
    begun = disks.replies["begin"]
    assert isinstance(begun, Ok)
    disks.cluster.ask(node.url, WatchKey("k", after=begun.object["after"]), "next")
    disks.run(1)
    following = disks.replies["next"]
    assert isinstance(following, Ok)
    assert following.object["changes"] == [["k", "2.1", "new"]]


def test_a_group_that_has_moved_to_disks_is_not_replaced_by_an_empty_one() -> None:
    """It began without disks, as does a node whose --data was forgotten: these are two groups all the same."""
    disks = Disks(2, serves=False)
    one, two = disks.nodes
    disks.cluster.disks = False
    disks.start(one, two)
    assert disks.serve(one, two)
    disks.write(one, "key")
    disks.cluster.disks = True
    for node in (one, two):
        disks.crash(node)
        disks.start(node)
        assert disks.serve(one, two)
        disks.run(0.5)
    disks.crash(one, two)
    disks.cluster.disks = False
    disks.start(one)
    assert disks.serve(one, within=7.0)
    disks.cluster.disks = True
    disks.start(two)
    disks.run(8.0)
    assert disks.value(two, "key") == "value"
    assert any("another group" in line and "without --data" in line for line in disks.lines)


def test_all_that_is_given_up_is_kept_for_people(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also what has long left the log of updates. The node that began without the other one says so."""
    monkeypatch.setattr(replica_state, "TRUNCATION_ENTRY_RECORDS", 1)
    kept: list[Any] = []

    def given_up(versions: Any) -> GivenUp:
        kept.extend(versions)
        return GivenUp(versions)

    monkeypatch.setattr("dida.storage.replication.views.joining.GivenUp", given_up)
    disks = Disks(2)
    one, two = disks.nodes
    disks.write(two, "common")
    disks.crash(one)
    assert disks.serve(two)
    for key in "abc":
        disks.write(two, key)
    disks.crash(two)
    disks.start(one)
    assert disks.serve(one, within=7.0)
    disks.write(one, "theirs")
    disks.start(two)
    assert disks.serve(one, two)
    assert kept == [{"key": key, "version": "1.2", "value": "value"} for key in "abc"]
    assert any("forced start without s2" in line for line in disks.lines)


def test_a_restarted_node_asks_the_members_of_its_last_view() -> None:
    """Though --storage does not name them: each would begin alone otherwise."""
    disks = Disks(2)
    disks.run(0.5)
    disks.crash(*disks.nodes)
    disks.cluster.named = ()
    disks.start(*disks.nodes)
    assert disks.serve(*disks.nodes)


@pytest.mark.parametrize("damaged", [(1,), (2,), (1, 2)])
def test_a_damaged_folder_does_not_count_as_an_empty_one(damaged: tuple[int, ...]) -> None:
    """The group had records: it must not begin again without them, as if nothing had happened. Not with --begin."""
    disks = Disks(2, serves=False)
    for node in disks.nodes:
        is_damaged = node.number in damaged
        disks.cluster.config = evolve(disks.cluster.config, damaged=is_damaged, begin=is_damaged)
        disks.start(node)
    disks.run(30.0)
    assert disks.cluster.newest_view() is None
    assert any("dida restore" in line for line in disks.lines)


@pytest.mark.parametrize("having", [0, 1, 2])
def test_a_majority_without_disks_is_reported(having: int) -> None:
    """Where some have disks, people may think that the group survives a restart of all."""
    disks = Disks(serves=False, majority=True)
    for node in disks.nodes:
        disks.cluster.disks = node.number <= having
        disks.start(node)
    assert disks.serve(*disks.nodes)
    assert any("does not survive a restart of all" in line for line in disks.lines) == (having == 1)


@pytest.mark.parametrize("majority", [False, True])
def test_a_node_that_wakes_in_an_old_view_yields_to_those_that_restart(majority: bool) -> None:
    """They went on without it, and then stopped. It must neither keep them from beginning, nor give them its state."""
    disks = Disks(majority=majority)
    one, two, three = disks.nodes
    disks.run(0.5)
    disks.cluster.pause(one)
    assert disks.serve(two, three)
    disks.write(two, "key")
    disks.crash(two, three)
    disks.start(two, three)
    disks.cluster.resume(one)
    assert disks.serve(one, two, three, within=10.0)
    assert disks.value(one, "key") == "value"


def test_a_commit_of_the_ledger_is_on_each_disk_once_and_survives_a_restart() -> None:
    disks = Disks()
    for beat in range(3):
        disks.cluster.ask(disks.nodes[0].url, LedgerCommit(writes={"leader": f"beat {beat}"}), str(beat))
        disks.run(0.5)
    assert [repr(node.disk).count("beat 1") for node in disks.nodes] == [1] * 3
    disks.crash(*disks.nodes)
    disks.start(*disks.nodes)
    assert disks.serve(*disks.nodes)
    disks.cluster.ask(disks.nodes[2].url, LedgerRead("leader"), "read")
    disks.run(0.5)
    assert disks.replies["read"].words[0] == "beat 2"


def reply_to(disks: Disks, node: Node, request: Request) -> Reply:
    """Return the reply at the moment at which it leaves the node."""
    disks.cluster.ask(node.url, request, "request")
    assert disks.cluster.run(disks.cluster.now + 2.0, lambda: "request" in disks.replies)
    return disks.replies.pop("request")


def cut_power(disks: Disks) -> None:
    disks.crash(*disks.nodes)
    for node in disks.nodes:
        del node.disk[node.synced :]


@pytest.mark.parametrize("number", [0, 1, 2])
def test_a_commit_survives_with_any_member_of_the_last_view(number: int) -> None:
    disks = Disks(start_deadline=0.5)
    disks.write(disks.nodes[0], "key", "a")
    assert isinstance(reply_to(disks, disks.nodes[0], UpdateIf("key", "a", "b")), Ok)
    cut_power(disks)
    disks.start(survivor := disks.nodes[number])
    assert disks.serve(survivor)
    assert disks.value(survivor, "key") == "b"


def test_a_write_survives_with_any_of_its_holders() -> None:
    disks = Disks(2, start_deadline=0.5)
    one, two = disks.nodes
    assert isinstance(reply_to(disks, one, Write("key", "value", concern="all")), Ok)
    cut_power(disks)
    disks.start(two)
    assert disks.serve(two)
    assert disks.value(two, "key") == "value"


def test_a_fence_outlives_the_process() -> None:
    disks = Disks(1)
    (one,) = disks.nodes
    assert isinstance(reply_to(disks, one, Fence("run", Epoch(2, "new"))), Ok)
    cut_power(disks)
    disks.start(one)
    assert disks.serve(one)
    assert isinstance(reply_to(disks, one, Fence("run", Epoch(1, "old"))), Error)


def test_transactions_stay_enabled_after_a_restart() -> None:
    disks = Disks(1)
    (one,) = disks.nodes
    assert isinstance(reply_to(disks, one, Commit(writes={"key": "value"})), Ok)
    cut_power(disks)
    disks.start(one)
    assert disks.serve(one)
    assert disks.cluster.newest_view().transactions


def test_a_released_record_is_not_committed_after_a_restart() -> None:
    disks = Disks(2, start_deadline=0.5)
    one, two = disks.nodes
    stamp, record = one.replica.context.stamp(), Record("1:1!", 0, {}, "key", 1, 1, "refused")
    prepare = Prepare(**stamp, base=0, commits=(), keys=(Wanted(1, "key", record=record),))
    for message in (prepare, Release(**stamp, keys=(Ended(1, "key", None, None, {}),))):
        outputs = two.replica.on_peer("home", message, disks.cluster.time(two))
        two.write(entry for output in outputs if isinstance(output, Persist) for entry in output.entries)
    assert "refused" in repr(two.disk)
    disks.crash(one, two)
    disks.start(two)
    assert disks.serve(two)
    assert disks.value(two, "key") is None


def test_a_read_waits_while_its_version_is_unsynced() -> None:
    disks = Disks(1)
    (one,) = disks.nodes
    one.sync_at = disks.cluster.now + 1.0
    disks.cluster.ask(one.url, Write("key", "value"), "write")
    disks.run(0.1)
    assert reply_to(disks, one, Read("key")).words[0] == "value"
    assert one.synced == len(one.disk)


def test_a_member_acknowledges_nothing_unsynced() -> None:
    disks = Disks(2)
    one, two = disks.nodes
    two.sync_at = disks.cluster.now + 0.4
    assert isinstance(reply_to(disks, one, Write("key", "value", concern="all")), Ok)
    assert "value='value'" in repr(two.disk[: two.synced])


def test_a_commit_waits_for_the_homes_own_disk() -> None:
    disks = Disks(2)
    disks.write(disks.nodes[0], "key", "a")
    home = disks.nodes[disks.nodes[0].replica.context.home("key").replica - 1]
    home.sync_at = disks.cluster.now + 0.4
    disks.cluster.ask(home.url, UpdateIf("key", "a", "b"), "update")
    disks.run(0.3)
    assert [disks.value(node, "key") for node in disks.nodes] == ["a", "a"]
    disks.run(0.3)
    assert [disks.value(node, "key") for node in disks.nodes] == ["b", "b"]


def test_nobody_serves_before_the_view_is_synced_at_every_member() -> None:
    disks = Disks(majority=True)
    one, two, three = disks.nodes
    disks.write(one, "key")

    def slow(name: str, node: Node) -> None:
        if name == "install.send":
            two.sync_at = disks.cluster.now + 0.4

    disks.cluster.failpoint = slow
    disks.crash(three)
    assert disks.serve(one, two)
    assert isinstance(reply_to(disks, one, Read("key")), Ok)
    assert two.has_entered(one.replica.context.view_name)


def test_a_returning_node_gets_every_key_of_a_commit_that_it_missed() -> None:
    disks = Disks(2)
    one, two = disks.nodes
    disks.crash(two)
    assert disks.serve(one)
    assert isinstance(reply_to(disks, one, Commit(writes={"a": "1", "b": "1"})), Ok)
    disks.start(two)
    assert disks.serve(one, two)
    assert [disks.value(two, key) for key in "ab"] == ["1", "1"]


def test_a_returning_node_loses_the_updates_that_only_it_had() -> None:
    disks = Disks(2, gossip_delay=60.0)
    one, two = disks.nodes
    disks.write(two, "key")
    disks.crash(two)
    assert disks.serve(one)
    disks.start(two)
    assert disks.serve(one, two)
    assert disks.value(two, "key") is None


def test_a_returning_node_gets_all_records_if_too_many_have_changed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica_state, "MAX_CHANGED", 2)
    disks = Disks(2)
    one, two = disks.nodes
    disks.crash(two)
    assert disks.serve(one)
    for key in "abcd":
        disks.write(one, key)
    disks.start(two)
    assert disks.serve(one, two)
    assert [disks.value(two, key) for key in "abcd"] == ["value"] * 4


def test_a_member_with_a_full_disk_hands_over_what_only_it_has() -> None:
    disks = Disks(gossip_delay=60.0)
    one, two, three = disks.nodes
    disks.write(three, "key")
    disks.fill(three, True)
    assert disks.serve(one, two)
    assert disks.value(one, "key") == "value"


def test_nodes_with_disks_do_not_wait_for_a_stalled_view() -> None:
    disks = Disks(majority=True, start_deadline=0.5)
    one, two, three = disks.nodes
    disks.run(0.3)
    disks.crash(one, two, three)
    disks.start(two, three)
    stalled = Ok((), {"view": "2@1:1", "stalled": True})
    for _ in range(10):
        disks.run(0.1)
        two.replica.on_answer(one.url, "", two.replica.joining.request(), stalled, disks.cluster.time(two))
    assert disks.serve(two, three, within=0.0)


def test_a_full_disk_causes_only_one_view_change() -> None:
    disks = Disks()
    disks.fill(disks.nodes[2], True)
    disks.run(2.0)
    assert disks.cluster.newest_view().number == 2


def test_a_full_disk_that_the_group_cannot_spare_refuses_writes() -> None:
    disks = Disks(1)
    (one,) = disks.nodes
    disks.fill(one, True)
    assert isinstance(reply_to(disks, one, Write("key", "value")), Error)
    assert disks.value(one, "key") is None


def test_a_leader_remembers_its_own_ballot_after_a_restart() -> None:
    disks = Disks()
    one, two, three = disks.nodes
    disks.crash(three)
    assert disks.cluster.run(disks.cluster.now + 1.0, lambda: two.replica.membership.promise.ballot == (2, "1:1"))
    cut_power(disks)
    assert not one.has_entered("2@1:1")
    disks.start(one)
    assert one.replica.membership.promise.ballot == (2, "1:1")


def test_a_missed_install_commits_what_its_view_has_found_and_outlives_the_process() -> None:
    disks = Disks(2, majority=True)
    one, two = disks.nodes
    stamp, old = one.replica.context.stamp(), one.replica.context.view

    def receive(message: Prepare | Install) -> None:
        outputs = two.replica.on_peer("leader", message, disks.cluster.time(two))
        two.write(entry for output in outputs if isinstance(output, Persist) for entry in output.entries)

    record = Record("1:1!", 0, {}, "key", 1, 1, "found")
    receive(Prepare(**stamp, base=0, commits=(), keys=(Wanted(1, "key", record=record),)))
    view = replace(
        old, number=2, previous=old.name, found=tuple(x.name for x in two.replica.state.prepared.by_key.values())
    )
    disks.crash(one, two)
    disks.start(two)
    assert disks.value(two, "key") is None
    receive(Install(**stamp, installs=view, base={"1:1!": 1}))
    assert (two.replica.context.recovered_view, disks.value(two, "key")) == (view.name, "found")
    disks.crash(two)
    disks.start(two)
    assert (two.replica.context.recovered_view, disks.value(two, "key")) == (view.name, "found")


def test_a_restarted_member_restores_the_majority_of_a_stalled_view_without_a_snapshot() -> None:
    disks = Disks(majority=True)
    one, two, three = disks.nodes
    disks.write(one, "key")
    disks.crash(two, three)
    disks.run(1.0)
    disks.lines.clear()
    disks.start(two)
    assert disks.serve(one, two)
    assert (one.replica.context.incarnation, disks.value(two, "key")) == ("1:1", "value")
    assert not any(" load {" in line for line in disks.lines)


def test_a_refusal_is_on_disk_before_the_client_has_it() -> None:
    """After a loss of power its retry is refused too, although the comparison now holds."""
    disks = Disks(1, sync=0.05)
    (one,) = disks.nodes
    disks.write(one, "key", "a")
    request = UpdateIf("key", "b", "c", id="client:1", retry=False)
    assert isinstance(reply_to(disks, one, request), No)
    cut_power(disks)
    disks.start(one)
    assert disks.serve(one)
    assert isinstance(reply_to(disks, one, Write("key", "b")), Ok)
    assert isinstance(reply_to(disks, one, replace(request, retry=True)), No)


def test_a_late_join_of_a_dead_incarnation_does_not_make_requests_wait_for_its_updates():
    disks = Disks()
    leader, other, restarted = disks.nodes
    disks.write(restarted, "key")
    seen, former = disks.replies["key"].object["after"], restarted.replica.context.me
    disks.crash(restarted)
    disks.start(restarted)
    assert disks.serve(leader, other, restarted)
    disks.run(0.5)
    now = disks.cluster.time(leader)
    leader.replica.on_peer("token", Join(cluster="dida", sender=former.incarnation, member=former), now)
    leader.replica.joining.load_joiners(now)
    assert former.incarnation in leader.replica.state.table.known
    disks.cluster.ask(leader.url, Read("key", after=seen), "read")
    disks.run(0.05)
    assert isinstance(disks.replies.get("read"), Ok)
