"""The fast path serves the lines of real clients, and its replies are those of the general path."""

import json
from random import Random
from unittest.mock import Mock

import pytest
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport

from dida.base.permissions import EVERYTHING
from dida.errors import DidaError
from dida.protocols.line_server import LineServerFactory
from dida.protocols.replication.keys import LEADER_ROW
from dida.protocols.replication.views import Member
from dida.protocols.wire import grammar
from dida.protocols.wire.messages import Epoch, Error, Fence, Forget, LedgerRead, Ok, Read, Write
from dida.storage.replication.base.config import Config
from dida.storage.server.node import StorageNode
from tests.support.simnet import Hand


def serving():
    clock = Clock()
    node = StorageNode(clock, Member("1:a", 1, "s1", "127.0.0.1:1"), Config(), ())
    node.start()
    clock.pump([0.25] * 20)
    return node


def general_reply(node, line):
    ignored = []
    try:
        tag, request = grammar.decode(line, node.vocabulary, ignored)
        reply = node.cmd_read(request)
    except DidaError as problem:
        return problem.code.encode()
    return grammar.encode_reply(grammar.with_ignored(reply, ignored), tag) if hasattr(reply, "words") else b"parked"


@pytest.mark.parametrize("tag", [None, "17"])
@pytest.mark.parametrize(("key", "value"), [("user:1/name", '{"a": "b c"}'), ("two words", "v")])
def test_the_lines_of_clients_and_workers_take_the_fast_path(tag, key, value):
    node = serving()
    assert node.fast_reply(b"write first v")
    fields = {"deadline": 9.0, "after": {"1:a": 1}}
    write = Write(key, value, id="c:1", retry=False, lowest=1, early=True, **fields)
    for request, words in ((write, ("1.1",)), (Read(key, **fields), (value, "1.1"))):
        replied_tag, reply = grammar.decode_reply(node.fast_reply(grammar.encode(request, tag)))
        assert (replied_tag, reply.words, reply.object) == (tag, words, {"after": {"1:a": 2}})


def random_line(dice):
    word = dice.choice(["k", "k", '"k"', "a:b", '"\\u0001k"', '"\\u0000"', '"é"', '"\\ud800"', '""', '"a\tb"', "#"])
    number = dice.randrange(1, 30)
    choices = {
        "after": [{"1:a": 1}, {"1:a": 10**6}, {"1:dead": 3}, {"1:dead": 0}, {"1:a!": 1}, {"1:a": -1}],
        "deadline": [9.0, 0, "9", -1],
        "id": [f"c:{number}", f"closed:{number}", f"fenced:{number}", "single", ""],
        "retry": [False, True],
        "lowest": [number - 5, 1],
        "concern": [1, 2, "all"],
        "journal": [[epoch, "w", 1, 1, verb] for epoch in (0, 9) for verb in "wn"],
        "latest": [True, False],
        "version": ["1.1"],
        "key": ["other"],
        "unknown": [1],
    }
    is_read = dice.random() < 0.4
    usual = ("after", "deadline") if is_read else ("after", "deadline", "id", "retry", "lowest")
    fields = {
        name: dice.choice(each) for name, each in choices.items() if dice.random() < (0.4 if name in usual else 0.07)
    }
    request = f"read {word}" if is_read else f"write {word} {dice.choice([word, str(number)])}"
    return f"{dice.choice(['', '#7 '])}{request} {json.dumps(fields)}".encode()


@pytest.mark.parametrize("seed", range(5))
def test_both_paths_give_the_same_replies_and_records(seed):
    dice, fast, general = Random(seed), serving(), serving()
    for node in (fast, general):
        node.cmd_forget(Forget(("closed",)))
        node.cmd_read(Fence("fenced", Epoch(5, "s")))

    served = 0
    for _ in range(600):
        line = random_line(dice)
        reply = fast.fast_reply(line)
        served += reply is not None
        assert (reply or general_reply(fast, line)) == general_reply(general, line), line
    assert served > 50
    assert general_reply(fast, b"list") == general_reply(general, b"list")


def test_a_key_with_the_reserved_prefix_is_not_a_row_of_the_ledger():
    node = serving()
    assert node.fast_reply(grammar.encode(Write(LEADER_ROW, "mine")))
    assert node.fast_reply(grammar.encode(Read(LEADER_ROW))).startswith(b"ok mine ")
    assert node.cmd_read(LedgerRead("leader")).code == "no-such-record"


def test_a_write_that_another_member_may_have_executed_takes_the_general_path():
    hand = Hand(2)
    hand.answer(1, Write("k", "first"))
    assert hand.replicas[1].plain_write(Write("k", "v", id="c:1"), hand.now) is None
    assert hand.replicas[1].plain_write(Write("k", "v", id="c:1", retry=False), hand.now) is not None


def test_a_node_whose_server_was_removed_serves_nothing():
    node = serving()
    assert node.fast_reply(b"write k v")
    node.replica.context.is_retired = True
    assert (node.fast_reply(b"read k"), node.fast_reply(b"write k w")) == (None, None)


def connected():
    server = LineServerFactory(serving(), Clock()).buildProtocol(None)
    server.makeConnection(StringTransport())
    return server


def reply_to(server, line):
    server.transport.clear()
    server.dataReceived(line + b"\n")
    return server.transport.value()


def test_a_token_is_checked_for_each_request_even_if_the_certificate_allows_everything():
    server = connected()
    server.visit = Mock(granted=EVERYTHING, **{"refusal.return_value": None, "show.return_value": Ok()})
    assert reply_to(server, b"auth secret").startswith(b"ok")
    server.visit.refusal.return_value = Error("forbidden", ("revoked",))
    assert reply_to(server, b"write k v").startswith(b"error forbidden")


def test_a_node_of_a_refused_release_cannot_write():
    server = connected()
    server.release_check = Mock(refusal="too old")
    assert reply_to(server, b"write k v").startswith(b"error bad-request")
