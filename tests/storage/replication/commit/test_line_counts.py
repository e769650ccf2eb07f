"""How many lines storage nodes send each other for one operation, and how many bytes; concurrent ones share them."""

from __future__ import annotations

from typing import Any, cast

import pytest
from msgspec.structs import replace

from dida.base.versions import Version
from dida.protocols.replication.keys import stored_key
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import Commit, LedgerCommit, LedgerRead, Ok, Read, Request, UpdateIf, Write
from tests.support.simnet import Hand

KEY_AT = 2


def counted(hand: Hand, request: Request, number: int) -> tuple[dict[str, int], int]:
    """Have a replica do it, and return the lines by verb, replies included, and their bytes; heartbeats don't count."""
    lines: dict[str, int] = {}
    size = 0
    token = hand.ask(number, request)
    for _ in range(1000):
        found = [letter for letter in hand.letters if letter.verb != "heartbeat"]
        if not found:
            break
        for letter in found:
            reply = letter.answer if letter.is_answer else None
            line = grammar.encode_reply(reply, "1") if reply is not None else grammar.encode(letter.send.message, "1")
            lines[letter.verb] = lines.get(letter.verb, 0) + 1
            size += len(line) + 1
            hand.deliver(letter)
    assert token in hand.replies
    return lines, size


# verb, node that is asked, lines of 4 nodes by verb
CASES: dict[str, tuple[Request, int, dict[str, int]]] = {
    "the home has the newest, and it is equal": (UpdateIf("", "a", "b"), KEY_AT, {"prepare": 12}),
    "another node is asked": (UpdateIf("", "a", "b"), 1, {"prepare": 12, "forward": 2}),
    "the value is another one": (UpdateIf("", "x", "b"), KEY_AT, {"prepare": 6, "release": 6}),
    "it may be a retry": (UpdateIf("", "a", "b", id="s:1", retry=True), KEY_AT, {"prepare": 18}),
    "a latest read": (Read("", latest=True), KEY_AT, {"prepare": 6, "release": 6}),
}


@pytest.mark.parametrize("case", CASES)
def test_lines_of_one_operation(case: str) -> None:
    """4 (N - 1) lines for an updateif, two more if it is passed on; N is 4."""
    request, number, expected = CASES[case]
    hand = Hand(4)
    key = hand.key_at(KEY_AT)
    hand.answer(1, Write(key, "a"))
    assert hand.run(2.0, hand.quiet)
    lines, size = counted(hand, replace(cast(Any, request), key=key), number)
    assert lines == expected
    assert size < 250 * sum(lines.values())


def with_ledger(count: int = 4) -> Hand:
    """Return a group at rest whose coordinator is replica 1, with the ledger row `leader` in version 1.1."""
    hand = Hand(count)
    hand.answer(1, LedgerCommit(writes={"leader": "1"}))
    assert hand.run(2.0, hand.quiet)
    return hand


def batch(beat: int) -> LedgerCommit:
    return LedgerCommit({"leader": Version(beat - 1, 1)}, {f"Job/{beat}": "row", "leader": str(beat)})


def leader_rows(hand: Hand) -> list[str]:
    return [hand.stored(number, stored_key("leader", ledger=True))[0] for number in hand.replicas]


@pytest.mark.parametrize(("number", "expected"), [(1, {"prepare": 6}), (2, {"prepare": 6, "forward": 2})])
def test_lines_of_consecutive_ledger_commits(number: int, expected: dict[str, int]) -> None:
    """2 (N - 1) lines each, since a prepare announces the commit before it; the last waits for a whole tick."""
    hand = with_ledger()
    for beat in range(2, 7):
        assert counted(hand, batch(beat), number)[0] == expected
        assert leader_rows(hand)[2:] == [str(beat - 1)] * 2
        hand.tick()
    hand.tick()
    assert [letter.verb for letter in hand.letters if letter.verb != "heartbeat"] == ["prepare"] * 3
    hand.pass_on("prepare")
    assert leader_rows(hand) == ["6"] * 4
    assert not any(replica.locks.keys for replica in hand.replicas.values())


def test_a_commit_of_users_keys_is_announced_at_once() -> None:
    """It keeps 4 (N - 1) lines and leaves no lock, and ledger commits after it are as cheap as before it."""
    hand = with_ledger()
    counted(hand, batch(2), 1)
    assert counted(hand, Commit(writes={"a": "1", "b": "1"}), 1)[0] == {"prepare": 12}
    assert not any(replica.locks.keys for replica in hand.replicas.values())
    assert counted(hand, batch(3), 1)[0] == {"prepare": 6}


def test_a_users_commit_behind_an_unanswered_announcement_needs_no_tick() -> None:
    hand = with_ledger(2)
    counted(hand, batch(2), 1)
    hand.tick(1)
    hand.tick(1)
    (announcement,) = hand.under_way("prepare")
    token = hand.ask(1, Commit(writes={"a": "1"}))
    hand.deliver(hand.under_way("prepare")[1])
    hand.deliver(*hand.under_way("prepare", answers=True))
    assert isinstance(hand.replies[token], Ok)
    assert hand.under_way("prepare") == [announcement]
    hand.pass_on("prepare")
    assert hand.stored(2, "a") == ["1"]


@pytest.mark.parametrize(
    ("read", "expected"),
    [("latest", {"forward": 2, "prepare": 6, "release": 6}), ("after", {"fetch": 2})],
)
def test_reads_of_an_unannounced_ledger_commit_need_no_tick(read: str, expected: dict[str, int]) -> None:
    """A standby's latest read announces the commit with its own round; a read that depends on it fetches it."""
    hand = with_ledger()
    after = hand.answer(1, batch(2)).object["after"]
    request = LedgerRead("leader", latest=True) if read == "latest" else LedgerRead("leader", after=after)
    assert counted(hand, request, 3)[0] == expected
    assert list(hand.replies.values())[-1].words == ("2", "2.1")


@pytest.mark.parametrize("event", ["crash", "stop", "member crashes", "announcement lost"])
def test_an_unannounced_ledger_commit_survives_and_blocks_nothing(event: str) -> None:
    hand = with_ledger()
    counted(hand, batch(2), 1)
    assert leader_rows(hand) == ["2", "1", "1", "1"]
    if event == "announcement lost":
        hand.tick(1)
        hand.tick(1)
        hand.lose(*hand.under_way("prepare"))
    elif event == "stop":
        hand.stop(1)
        assert hand.run(5.0, lambda: 1 in hand.left)
    else:
        hand.crash(1 if event == "crash" else 4)
    assert isinstance(hand.answer(2, batch(3)), Ok)
    assert hand.run(2.0, hand.quiet)
    assert set(leader_rows(hand)) == {"3"}
