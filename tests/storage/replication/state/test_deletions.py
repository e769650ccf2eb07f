"""`replace`, `create` and `delete`: what they compare, and what becomes of the records that are deleted."""

from __future__ import annotations

import pytest

from dida.base.versions import Version
from dida.protocols.wire.messages import (
    Create,
    Delete,
    Error,
    ListRecords,
    Ok,
    Read,
    Replace,
    Reply,
    Request,
    UpdateIf,
    Versions,
    Write,
)
from tests.support.simnet import Hand


def words(reply: Reply) -> str:
    kind = type(reply).__name__.lower()
    return " ".join((kind, *((reply.code,) if isinstance(reply, Error) else ()), *reply.words))


@pytest.mark.parametrize("number", [1, 2, 3])
def test_each_compares_with_the_newest_version(number: int) -> None:
    """At the home of the key and elsewhere, with and without an update id."""
    hand = Hand(3)
    one, two = Version(1, hand.home("k")), Version.parse("9.9")
    story: list[tuple[Request, str]] = [
        (Replace("k", one, "a"), "no"),
        (Delete("k"), "no"),
        (Create("k", "a", id="s:1"), f"ok {one}"),
        (Create("k", "b"), f"no {one} a"),
        (Replace("k", two, "b"), f"no {one} a"),
        (Replace("k", one, "b", id="s:2"), f"ok 2.{one.replica}"),
        (Replace("k", one, "b", id="s:2"), f"ok 2.{one.replica}"),
        (Delete("k", one), f"no 2.{one.replica} b"),
        (Delete("k"), f"ok 3.{one.replica}"),
        (Delete("k"), "no"),
        (UpdateIf("k", "b", "c"), "no"),
        (Read("k"), "error no-such-record k"),
        (Read("k", latest=True), "error no-such-record k"),
        (Read("k", Version(2, one.replica)), f"ok b 2.{one.replica}"),
        (Create("k", "c"), f"ok 4.{one.replica}"),
    ]
    for request, answer in story:
        assert words(hand.answer(number, request)) == answer, request
        hand.run(0.1)


def test_a_deleted_record_is_in_no_list() -> None:
    """Nor are the versions before; a write begins it again, with a higher number."""
    hand = Hand(2)
    for key in ("a", "b", "b2", "c"):
        hand.answer(1, Write(key, "v"))
    hand.answer(1, Delete("b"))
    hand.run(0.2)
    reply = hand.answer(2, ListRecords())
    assert list(reply.object["records"]) == ["a", "b2", "c"]
    assert list(hand.answer(2, ListRecords(prefix="b")).object["records"]) == ["b2"]
    assert hand.answer(2, Versions("b")).object["versions"] == []
    assert hand.replicas[2].status(hand.now)["records"] == 3
    assert words(hand.answer(2, Write("b", "again"))) == "ok 3.2"
    assert hand.answer(2, Versions("b")).object["versions"] == [["3.2", "again"]]


def test_who_hears_of_a_deletion_does_not_see_the_record_again() -> None:
    """The error shows the state that it belongs to."""
    hand = Hand(3)
    hand.answer(1, Write("k", "v"))
    hand.run(0.2)
    hand.answer(1, Delete("k"))
    told = hand.answer(1, Read("k"))
    for number in (1, 2, 3):
        assert words(hand.answer(number, Read("k", after=told.object["after"]))) == "error no-such-record k"


def test_what_is_deleted_is_forgotten_when_nobody_can_bring_it_back() -> None:
    """Not before all members have it; no number of a version is given twice."""
    hand = Hand(3, session_ttl=1.0, start_deadline=0.5)
    for value in "abc":
        hand.answer(1, Write("k", value))
    hand.run(0.2)
    deleted = Version.parse(hand.answer(2, Delete("k")).words[0])
    assert deleted.number == 4
    hand.run(0.5)
    assert all(replica.state.store.newest("k") is not None for replica in hand.replicas.values())
    hand.run(3.0)
    assert all(replica.state.store.newest("k") is None for replica in hand.replicas.values())
    assert {replica.state.tombstones.highest_deleted for replica in hand.replicas.values()} == {4}
    assert Version.parse(hand.answer(1, Create("k", "new")).words[0]).number == 5
    assert words(hand.answer(3, Write("other", "v"))) == "ok 5.3"


def test_a_home_that_has_forgotten_it_agrees_with_members_that_have_not() -> None:
    """They may be later: a clock that was slower, or a node that was restarted."""
    hand = Hand(3, session_ttl=1000.0)
    home = hand.home("k")
    hand.answer(1, Write("k", "v"))
    hand.run(0.2)
    hand.answer(1, Delete("k"))
    hand.run(0.5)
    hand.replicas[home].state.collect(["k"])
    assert words(hand.answer(home, UpdateIf("k", "v", "w"))) == "no"
    assert words(hand.answer(home, Create("k", "new"))) == f"ok 3.{home}"
    hand.run(0.5)
    assert [hand.stored(number, "k")[0] for number in (1, 2, 3)] == [hand.stored(home, "k")[0]] * 3


def test_a_full_node_lets_records_be_deleted() -> None:
    """How else would there be room again."""
    hand = Hand(1, max_memory=100_000, session_ttl=0.5)
    count = 0
    while isinstance(hand.answer(1, Write(f"k{count}", "x" * 1000)), Ok):
        count += 1
    for number in range(10):
        assert isinstance(hand.answer(1, Delete(f"k{number}")), Ok)
    hand.run(2.0)
    assert isinstance(hand.answer(1, Write("new", "x" * 1000)), Ok)


@pytest.mark.parametrize("members", [1, 3])
def test_deleting_frees_a_full_store_within_seconds(members):
    """It does not wait for the session ttl, and no version number is used twice."""
    hand = Hand(members, max_memory=100_000)
    count = 0
    while isinstance(hand.answer(1, Write(f"k{count}", "x" * 2000)), Ok):
        count += 1
        hand.run(0.05)
    for number in range(count):
        assert isinstance(hand.answer(1, Delete(f"k{number}")), Ok)
        hand.run(0.1)
    hand.run(2.0)
    assert {replica.state.store.bytes for replica in hand.replicas.values()} == {0}
    assert words(hand.answer(1, Write("k0", "x" * 2000))) == "ok 3.1"


def test_a_store_far_above_its_limit_accepts_deletes():
    """Nothing else can bring it below the limit again."""
    hand = Hand(1, max_memory=100_000)
    hand.answer(1, Write("big", "x" * 200_000))
    assert isinstance(hand.answer(1, Delete("big")), Ok)
    hand.run(2.0)
    assert isinstance(hand.answer(1, Write("k", "v")), Ok)
